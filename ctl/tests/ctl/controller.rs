//! Controllers are let in by name, and what they know goes to a file and back.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use drover_proto::v1;
use nix::pty::openpty;

use crate::fake::{Ended, Fake, vm};

#[test]
fn one_that_is_replaced_keeps_its_name_and_address_unless_others_are_given() {
    let fake = Fake::start();
    let refused = fake.run("controller replace c9");
    assert!(
        refused.code == Some(3) && refused.stderr.contains("c9"),
        "{refused:?}"
    );
    fake.state().members = vec![v1::Member {
        id: 2,
        name: "c2".into(),
        addr: "10.0.0.2:7001".into(),
        role: "unreachable".into(),
        ..v1::Member::default()
    }];
    let answered = fake.run("controller replace c2 -o json").json();
    assert_eq!(answered["members"][0]["addr"], "10.0.0.2:7001");
    assert_eq!(answered["members"][0]["role"], "awaited");
    let reported = fake.run("controller replace c2 --by c4 --addr 10.0.0.4:7001");
    assert!(
        reported
            .stdout
            .contains("c4 replaces c2 when it starts at 10.0.0.4:7001"),
        "{reported:?}"
    );
    let wrong = fake.run("controller add c4 somewhere");
    assert_eq!(wrong.code, Some(2), "{wrong:?}");
    assert!(
        fake.run("controller step-down")
            .stdout
            .contains("c2 is now the leader")
    );
}

#[test]
fn a_backup_is_written_once_for_its_owner_and_comes_back_in_pieces() {
    let fake = Fake::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup");
    let path = file.display();
    assert_eq!(fake.run(&format!("cluster backup {path}")).code, Some(0));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let again = fake.run(&format!("cluster backup {path}"));
    assert!(
        again.code == Some(4) && again.stderr.contains("choose another file"),
        "{again:?}"
    );
    assert_eq!(fake.run(&format!("cluster restore {path}")).code, Some(0));
    assert_eq!(fake.state().backup, vec![7; 300 << 10]);
    std::fs::write(&file, "drover-backup 1\nnot so").unwrap();
    let damaged = fake.run(&format!("cluster restore {path}"));
    assert!(
        damaged.code == Some(2) && damaged.stderr.contains("damaged backup"),
        "{damaged:?}"
    );
    let ended = fake.run("cluster restore --end");
    assert_eq!(ended.code, Some(0));
    assert!(ended.stdout.contains("no recovery is in progress"), "{ended:?}");
}

#[test]
fn a_restore_is_confirmed_without_a_terminal_only_by_yes() {
    let fake = Fake::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup");
    let restore = format!("cluster restore {}", file.display());
    assert_eq!(
        fake.run(&format!("cluster backup {}", file.display())).code,
        Some(0)
    );
    for (line, code, is_confirmed) in [
        (restore.as_str(), 0, false),
        (format!("{restore} --yes").as_str(), 0, true),
        ("cluster restore --end", 2, false),
        ("cluster restore --end --yes", 0, true),
    ] {
        fake.state().backup.clear();
        fake.state().awaited_confirmation = Some(Default::default());
        let ended = fake.run(line);
        assert_eq!(ended.code, Some(code), "{ended:?}");
        assert_eq!(
            fake.state().awaited_confirmation.is_none(),
            is_confirmed,
            "{line}"
        );
        assert_eq!(
            ended.stdout.contains("ctl cluster restore --end"),
            line == restore,
            "{ended:?}"
        );
    }
}

#[test]
fn a_restore_is_confirmed_on_a_terminal_only_by_the_id_of_the_cluster() {
    let fake = Fake::start();
    let mut waiting = vm("db", v1::VmState::Unknown);
    waiting.awaits_confirmation = true;
    fake.state().vms.insert("db".into(), (waiting, Vec::new()));
    fake.state().awaited_confirmation = Some(Default::default());
    for (typed, code, is_confirmed) in [("yes", 2, false), ("test", 0, true)] {
        let terminal = openpty(None, None).unwrap();
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{typed}").unwrap();
        let output = fake.ctl("cluster restore --end").stdin(terminal.slave).output();
        let ended = Ended::new(output.unwrap());
        assert_eq!(ended.code, Some(code), "{ended:?}");
        for words in ["without the final confirmation: db.", "Type test to confirm"] {
            assert!(ended.stderr.contains(words), "{ended:?}");
        }
        assert_eq!(fake.state().awaited_confirmation.is_none(), is_confirmed);
    }
}
