//! A value that a request changes.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

/// The old and new value of one field. Values are truncated to 256 bytes, and a secret reads `(hidden)`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ChangeView {
    /// Object that has the field, such as `vm/web`.
    pub subject: String,
    /// Name of the field, such as `restart` or `cloud_init.hostname`.
    pub field: String,
    /// Value before the request, as text; null if the object or the field did not exist.
    pub old: Option<String>,
    /// Value after the request, as text; null if the object or the field no longer exists.
    pub new: Option<String>,
}

impl From<v1::FieldChange> for ChangeView {
    fn from(change: v1::FieldChange) -> Self {
        Self {
            subject: change.subject,
            field: change.field,
            old: change.old_value,
            new: change.new_value,
        }
    }
}
