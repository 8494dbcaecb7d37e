//! Live migrations. `crate::migrations` decides whether one may begin.

pub(super) mod own_copies;
mod phases;
