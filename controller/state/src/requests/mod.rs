//! Common request handling: format validation, subjects, revisions and idempotency keys.

pub(crate) mod labels;
mod request_keys;
pub(crate) mod revision;
pub(crate) mod subjects;
pub(crate) mod validate;
