//! Tests how operations and the audit log name a VM whose backups were requested by its UUID.

use drover_proto::v1::ListAuditRequest;
use drover_state::access::list_audit;
use drover_state::levels::BACKUP_TITLES;

use crate::backups::support::{backed_up, halt, operation, restore_backup, with_vm_at};
use crate::common::*;

#[test]
fn a_restore_by_uuid_shows_the_name_from_level_4() {
    for (level, is_deleted) in [(3, false), (BACKUP_TITLES, false), (BACKUP_TITLES, true)] {
        let mut c = with_vm_at(level);
        let source = backed_up(&mut c, "vm1");
        if is_deleted {
            halt(&mut c, "vm1");
            c.ok(delete("vm1"));
        }
        let backup = source.backup.clone().unwrap();
        let started = c.ok(restore_backup(&source, |asked| {
            asked.vm.clone_from(&backup.uuid);
            asked.new_name = "copy".into();
        }));
        let shown = if level < BACKUP_TITLES {
            backup.uuid.as_str()
        } else {
            "vm1"
        };
        assert_eq!(
            operation(&c, &started.operation).title,
            format!("restore backup {} of {shown} as copy", backup.id)
        );
        let audit = list_audit(&c.state, &ListAuditRequest::default());
        let newest = &audit.records[0];
        assert_eq!(newest.action, "RestoreVmBackup");
        assert_eq!(newest.subject, format!("vm/{shown}"));
    }
}
