//! Labels of hosts and VMs: `key=value`, one for each key, sorted by key.

use std::collections::BTreeMap;

use drover_proto::ApiError;
use drover_proto::v1::Vm;

use crate::fields::{invalid, quoted};
use crate::limits::{LABEL_BYTES_MAX, LABELS_MAX};

/// The labels of a VM.
pub fn labels_of(vm: &Vm) -> &[String] {
    vm.spec.as_ref().map_or(&[], |spec| &spec.labels)
}

/// Checks the format of one label.
///
/// # Errors
/// `invalid_argument` for `field`.
pub(crate) fn check_label(field: &str, label: &str) -> Result<(), ApiError> {
    if drover_proto::firewall::is_label(label) {
        return Ok(());
    }
    let message = format!(
        "invalid label {} in {field}: expected key=value such as rack=a, each with 1 to {LABEL_BYTES_MAX} characters of a-z, A-Z, 0-9 and ._-/",
        quoted(label)
    );
    Err(invalid(field, message))
}

fn key(label: &str) -> &str {
    label.split_once('=').map_or(label, |(key, _)| key)
}

/// Checks and sorts the labels of a new object.
///
/// # Errors
/// `invalid_argument` for `field`.
pub(crate) fn check_labels(field: &str, labels: &mut [String]) -> Result<(), ApiError> {
    labels.iter().try_for_each(|label| check_label(field, label))?;
    check_count(field, labels.len())?;
    labels.sort_by(|one, other| key(one).cmp(key(other)));
    match labels.windows(2).find(|pair| key(&pair[0]) == key(&pair[1])) {
        None => Ok(()),
        Some(pair) => {
            let message = format!("{field} has two labels with the key {}", key(&pair[0]));
            Err(invalid(field, message))
        }
    }
}

fn check_count(field: &str, count: usize) -> Result<(), ApiError> {
    if count <= LABELS_MAX {
        return Ok(());
    }
    let message = format!("{field}: {count} labels are too many, at most {LABELS_MAX} are allowed");
    Err(invalid(field, message))
}

/// The name and values of a list field in a request.
pub type Field<'a> = (&'a str, &'a [String]);

/// The labels after a change. `remove` may have keys or whole labels.
///
/// # Errors
/// `invalid_argument`, for one of the two fields.
pub fn changed_labels(
    labels: &[String],
    (set_field, set): Field<'_>,
    (remove_field, remove): Field<'_>,
) -> Result<Vec<String>, ApiError> {
    set.iter().try_for_each(|label| check_label(set_field, label))?;
    let mut changed: BTreeMap<&str, &String> = labels.iter().map(|label| (key(label), label)).collect();
    for gone in remove {
        if changed.remove(key(gone)).is_none() {
            let message = format!("{remove_field}: there is no label {}", quoted(gone));
            return Err(invalid(remove_field, message));
        }
    }
    changed.extend(set.iter().map(|label| (key(label), label)));
    check_count(set_field, changed.len())?;
    Ok(changed.into_values().cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(labels: &[&str]) -> Vec<String> {
        labels.iter().map(|label| (*label).to_owned()).collect()
    }

    #[test]
    fn new_labels_are_sorted_by_key_and_have_each_key_once() {
        // A plain string sort would put "a-b=1" before "a=1".
        let mut labels = list(&["b=1", "a-b=1", "a=1"]);
        check_labels("labels", &mut labels).unwrap();
        assert_eq!(labels, list(&["a=1", "a-b=1", "b=1"]));
        let same = changed_labels(&[], ("set", &list(&["b=1", "a-b=1", "a=1"])), ("remove", &[]));
        assert_eq!(same.unwrap(), labels);
        let many: Vec<String> = (0..=LABELS_MAX).map(|number| format!("k{number}=1")).collect();
        for (bad, shown) in [
            (list(&["a=1", "a=2"]), "key a"),
            (list(&["a"]), "\"a\""),
            (list(&["a="]), "\"a=\""),
            (many, "17 labels"),
        ] {
            let fault = check_labels("labels", &mut bad.clone()).unwrap_err();
            assert!(fault.message.contains(shown), "{fault}");
        }
    }

    #[test]
    fn label_change_replaces_and_removes_by_key() {
        let labels = list(&["env=prod", "team=web"]);
        let change = |set: &[&str], remove: &[&str]| {
            changed_labels(&labels, ("set", &list(set)), ("remove", &list(remove)))
        };
        assert_eq!(change(&["team=db"], &["env"]), Ok(list(&["team=db"])));
        assert_eq!(change(&[], &["env=other"]), Ok(list(&["team=web"])));
        assert_eq!(change(&[], &["rack"]).unwrap_err().field, "remove");
        assert_eq!(change(&["rack"], &[]).unwrap_err().field, "set");
    }
}
