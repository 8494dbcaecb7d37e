//! Long-running work on storage that the desired state orders, with its reports to the controllers.

pub mod snapshots;
