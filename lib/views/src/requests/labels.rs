//! Changes of labels: `{"rack": "a", "old": null}`.

use std::collections::BTreeMap;

use drover_proto::ApiError;
use serde::Deserialize;
use utoipa::ToSchema;

use super::invalid;

/// Changes to labels, by key: a string sets the value of the label, null removes the label.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(example = json!({"rack": "a", "old": null}))]
pub struct LabelChange(BTreeMap<String, Option<String>>);

impl LabelChange {
    /// Sets the labels `set`, such as `rack=a`, and removes those with the keys `remove`.
    pub fn new(set: &[String], remove: Vec<String>) -> Result<Self, ApiError> {
        let mut labels: BTreeMap<_, _> = remove.into_iter().map(|key| (key, None)).collect();
        for label in set {
            let malformed = || {
                invalid(
                    "set_labels",
                    format!("invalid label {label:?}, expected KEY=VALUE"),
                )
            };
            let (key, value) = label.split_once('=').ok_or_else(malformed)?;
            labels.insert(key.to_owned(), Some(value.to_owned()));
        }
        Ok(Self(labels))
    }

    /// The labels to set, `rack=a`, and the keys to remove.
    pub fn split(self) -> (Vec<String>, Vec<String>) {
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
