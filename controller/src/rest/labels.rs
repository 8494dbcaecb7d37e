//! Changes of labels: `{"rack": "a", "old": null}`.

use std::collections::BTreeMap;

use serde::Deserialize;
use utoipa::ToSchema;

/// Changes to labels, by key: a string sets the value of the label, null removes the label.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(example = json!({"rack": "a", "old": null}))]
pub(super) struct LabelChange(BTreeMap<String, Option<String>>);

impl LabelChange {
    /// The labels to set, `rack=a`, and the keys to remove.
    pub(super) fn split(self) -> (Vec<String>, Vec<String>) {
        let (mut set, mut remove) = (Vec::new(), Vec::new());
        for (key, value) in self.0 {
            match value {
                Some(value) => set.push(format!("{key}={value}")),
                None => remove.push(key),
            }
        }
        (set, remove)
    }
}
