//! `ctl support-bundle`.

use std::fs;
use std::path::Path;
use std::process::Command;

use drover_proto::{ApiError, Code};

use crate::fake::Fake;

/// The contents of all files in the archive.
fn unpacked(file: &Path) -> String {
    let ended = Command::new("tar").arg("-xzOf").arg(file).output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
    String::from_utf8(ended.stdout).unwrap()
}

#[test]
fn a_bundle_has_objects_and_logs_but_no_secret() {
    let fake = Fake::start();
    assert_eq!(
        fake.run("vm create shop --image probe --cmdline key=hunter2")
            .code,
        Some(0)
    );
    let host = fake.dir.path().join("host1");
    for (file, content) in [
        (
            "config.json",
            r#"{"data_dir": "data", "client_secret": "hunter2"}"#,
        ),
        ("daemon.log", "the agent's line\n"),
        ("host1.key", "hunter2"),
        (
            "data/vms/shop/e1-start/vmm.log",
            "the VMM's line cmdline=hunter2\n",
        ),
        ("data/vms/shop/e2-start/seed", "hunter2"),
    ] {
        fs::create_dir_all(host.join(file).parent().unwrap()).unwrap();
        fs::write(host.join(file), content).unwrap();
    }
    std::os::unix::fs::symlink(
        host.join("host1.key"),
        host.join("data/vms/shop/e2-start/vmm.log"),
    )
    .unwrap();
    let file = fake.dir.path().join("bundle.tar.gz");
    let line = format!("support-bundle {}", file.display());
    let ended = fake.run(&line);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let all = unpacked(&file);
    for wanted in ["\"name\": \"shop\"", "the agent's line", "the VMM's line"] {
        assert!(all.contains(wanted), "{wanted}");
    }
    assert!(!all.contains("hunter2") && !all.contains("PRIVATE KEY"));
    assert_eq!(fake.run(&line).code, Some(4), "it overwrites nothing");
}

#[test]
fn a_bundle_is_made_without_a_leader_too_and_says_what_it_lacks() {
    let fake = Fake::start();
    fake.state().refuse_all = Some(ApiError::new(Code::NoLeader, "nobody leads"));
    let file = fake.dir.path().join("bundle.tar.gz");
    let ended = fake.run(&format!("support-bundle {}", file.display()));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(unpacked(&file).contains("cluster/hosts.json: nobody leads"));
}
