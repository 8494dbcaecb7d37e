//! What all requests share: the checks of their format, their subjects, revisions and keys for retries.

pub(crate) mod labels;
mod request_keys;
pub(crate) mod revision;
pub(crate) mod subjects;
pub(crate) mod validate;
