//! Selects the audit records of one object, by their stored subjects and values.

use drover_proto::v1::{AuditRecord, FieldChange};

/// The lists whose items attach another object, each with the kind of that object. The kind is also the item's field.
const ATTACHMENTS: [(&str, &str); 4] = [
    ("bridges", "network"),
    ("disks", "volume"),
    ("forwards", "vm"),
    ("nics", "network"),
];

/// Whether the request was about `subject`, or has changed, attached or detached it, or has given an object this name.
pub(crate) fn concerns(record: &AuditRecord, subject: &str) -> bool {
    let mut changes = record.changes.iter().flat_map(|list| &list.fields);
    record.subject == subject || changes.any(|change| is_change_of(change, subject))
}

fn is_change_of(change: &FieldChange, subject: &str) -> bool {
    if change.subject == subject {
        return true;
    }
    let Some((kind, name)) = subject.split_once('/') else {
        return false;
    };
    if ATTACHMENTS.contains(&(change.field.as_str(), kind)) {
        let word = format!("{kind}={name}");
        return items_with(change.old_value(), &word) != items_with(change.new_value(), &word);
    }
    // A rename is stored under the old name.
    change.field == "name" && change.new_value() == name && change.subject.split('/').next() == Some(kind)
}

/// The items of a list such as `{volume=root}, {volume=data read_only=true}` that contain `word`.
fn items_with<'a>(list: &'a str, word: &str) -> Vec<&'a str> {
    let items = list.split(['{', '}']);
    items
        .filter(|item| item.split(' ').any(|part| part == word))
        .collect()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{ChangeList, ListAuditRequest, VmDisk, VmSpec};

    use super::*;
    use crate::access::list_audit;
    use crate::audit::values::differences;
    use crate::state::State;

    fn spec(name: &str, volumes: &[&str]) -> VmSpec {
        let disk = |volume: &&str| VmDisk {
            volume: (*volume).to_owned(),
            ..VmDisk::default()
        };
        VmSpec {
            name: name.into(),
            disks: volumes.iter().map(disk).collect(),
            ..VmSpec::default()
        }
    }

    #[test]
    fn record_is_listed_for_each_object_that_it_has_changed() {
        let requests = [
            ("vm/web", spec("web", &["data", "data2"])),
            ("host/host1", spec("web", &["data2"])),
            ("vm/web", spec("shop", &["data2"])),
        ];
        let (mut state, mut old) = (State::default(), spec("web", &["data"]));
        for (seq, (subject, new)) in (1_u64..).zip(requests) {
            let changes = ChangeList {
                fields: differences("vm/web", Some(&old), Some(&new)),
                ..ChangeList::default()
            };
            let record = AuditRecord {
                seq,
                subject: subject.into(),
                changes: Some(changes),
                ..AuditRecord::default()
            };
            state.audit.insert(seq, record);
            old = new;
        }
        let listed = |subject: &str| {
            let asked = ListAuditRequest {
                subject: subject.into(),
                ..ListAuditRequest::default()
            };
            let records = list_audit(&state, &asked).records;
            records.iter().map(|record| record.seq).collect::<Vec<u64>>()
        };
        assert_eq!(listed("vm/web"), [3, 2, 1]);
        assert_eq!(listed("volume/data2"), [1]);
        assert_eq!(listed("volume/data"), [2]);
        assert_eq!(listed("vm/shop"), [3]);
        assert!(listed("volume/shop").is_empty() && listed("network/data").is_empty());
    }
}
