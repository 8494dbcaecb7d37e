//! Quoting a message as a plain string drops its argument markers, so the arguments cannot be hidden from teams.

use std::fs;
use std::path::Path;

/// The allowed number of `.message` uses per file. Each use stores a message with its details, quotes a message without
/// arguments, or builds a message that teams cannot read.
const ALLOWED: &[(&str, usize)] = &[
    ("apply/access/audit.rs", 2),
    ("apply/backups/reports.rs", 1),
    ("apply/hosts/bmc.rs", 2),
    ("apply/hosts/bmc_checks.rs", 1),
    ("apply/ceph/notes.rs", 1),
    ("apply/cluster/controllers.rs", 1),
    ("apply/vms/devices.rs", 1),
    ("apply/hosts/drains.rs", 3),
    ("apply/vms/failed_starts.rs", 2),
    ("apply/mod.rs", 2),
    ("apply/hosts/outages.rs", 1),
    ("apply/trash/mod.rs", 1),
    ("apply/hosts/unreachable.rs", 1),
    ("backups/problems.rs", 1),
    ("backups/saved.rs", 1),
    ("hosts/identity.rs", 1),
    ("migrations/moving_disks.rs", 1),
    ("reasons.rs", 2),
    ("scheduling/admission.rs", 1),
    ("scheduling/placement.rs", 1),
    ("scheduling/start_queue/hosts.rs", 3),
    ("dependents.rs", 1),
    ("storage/images.rs", 1),
    ("storage/pool_scan.rs", 2),
    ("storage/volume_moves.rs", 1),
    ("vms/boot.rs", 2),
    ("vms/cpu.rs", 1),
];

fn check_folder(root: &Path, folder: &Path) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            check_folder(root, &path);
        } else if !path.ends_with("tests.rs") {
            let source = fs::read_to_string(&path).unwrap();
            let uses = source
                .split("#[cfg(test)]")
                .next()
                .unwrap()
                .matches(".message")
                .count();
            let file = path.strip_prefix(root).unwrap().to_str().unwrap();
            let allowed = ALLOWED
                .iter()
                .find(|(known, _)| *known == file)
                .map_or(0, |(_, count)| *count);
            assert!(
                uses <= allowed,
                "{file} uses `.message` {uses} times: quote an error or a reason with `text![…, &fault]`"
            );
        }
    }
}

#[test]
fn quoted_error_messages_keep_their_redaction_markers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    check_folder(&root, &root);
}
