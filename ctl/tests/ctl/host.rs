//! What a person says of a host: asked back on a terminal, refused without one.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Stdio;

use drover_proto::v1;
use nix::pty::openpty;
use serde_json::json;

use crate::cluster::host;
use crate::fake::{Ended, Fake, vm};

fn lost() -> Fake {
    let fake = Fake::start();
    let mut lost = host("host1");
    lost.set_state(v1::HostState::Down);
    lost.quarantined_ms = 1_700_000_000_000;
    fake.state().hosts = vec![lost];
    let unknown = vm("db", v1::VmState::Unknown);
    fake.state().vms.insert("db".into(), (unknown, Vec::new()));
    fake
}

fn confirmed(fake: &Fake) -> bool {
    fake.state()
        .calls
        .iter()
        .any(|(call, _)| *call == "confirm_host_off")
}

/// What is asked on a terminal, and how it ends with this answer.
pub fn answered(fake: &Fake, command: &str, line: &str) -> (String, Option<i32>) {
    let terminal = openpty(None, None).unwrap();
    let mut child = fake
        .ctl(command)
        .stdin(terminal.slave)
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut master = File::from(terminal.master);
    writeln!(master, "{line}").unwrap();
    let mut asked = String::new();
    child.stderr.take().unwrap().read_to_string(&mut asked).unwrap();
    (asked, child.wait().unwrap().code())
}

#[test]
fn a_host_is_confirmed_off_only_by_its_name_typed_or_by_yes() {
    let fake = lost();
    let ended = Ended::new(
        fake.ctl("host confirm-off host1")
            .stdin(Stdio::null())
            .output()
            .unwrap(),
    );
    assert!(
        ended.code == Some(2) && ended.stderr.contains("--yes"),
        "{ended:?}"
    );
    let (asked, code) = answered(&fake, "host confirm-off host1", "yes");
    assert!(asked.contains("start on other hosts: db"), "{asked}");
    assert_eq!((code, confirmed(&fake)), (Some(2), false));
    assert_eq!(answered(&fake, "host confirm-off host1", "host1").1, Some(0));
    assert!(confirmed(&fake));

    let fake = lost();
    assert_eq!(fake.run("host confirm-off host1 --yes").code, Some(0));
    assert!(confirmed(&fake));
}

#[test]
fn of_a_host_that_is_up_nobody_is_asked_and_the_cluster_refuses() {
    let fake = Fake::start();
    fake.state().hosts = vec![host("host1")];
    let ended = fake.run("host confirm-off host1");
    assert!(
        ended.code == Some(4) && ended.stderr.contains("[host_up]"),
        "{ended:?}"
    );
}

#[test]
fn a_quarantine_is_shown_and_released() {
    let fake = lost();
    let shown = fake.run("host show host1").stdout;
    assert!(shown.contains("quarantine"), "{shown}");
    let released = fake.run("host release host1 -o json").json();
    assert_eq!(released["quarantined_ms"], json!(null));
}

/// host1, whose drain is so.
pub fn drained(phase: v1::DrainPhase, reason: Option<v1::Reason>) -> Fake {
    let fake = Fake::start();
    let mut drain = v1::Drain {
        reason,
        vms: vec![v1::DrainedVm {
            vm: "db".into(),
            to: "host2".into(),
            ..v1::DrainedVm::default()
        }],
        ..v1::Drain::default()
    };
    drain.set_phase(phase);
    fake.state().hosts = vec![v1::Host {
        drain: Some(drain),
        ..host("host1")
    }];
    fake
}

#[test]
fn a_drain_warns_about_moved_port_forwards() {
    let fake = drained(v1::DrainPhase::Empty, None);
    let warning = "the port forwards of nat0 have left host1";
    fake.state().hosts[0].drain.as_mut().unwrap().gateway_warning = warning.into();
    let ended = fake.run("host drain host1");
    assert!(
        ended.code == Some(0) && ended.stderr.contains(warning),
        "{ended:?}"
    );
}

#[test]
fn a_drain_is_followed_to_its_end_which_the_exit_code_tells() {
    let ended = drained(v1::DrainPhase::Empty, None).run("host drain host1");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("safe to reboot"),
        "{ended:?}"
    );
    assert!(ended.stderr.contains("db migrated to host2"), "{ended:?}");
    let why = v1::Reason {
        code: "no_host_fits".into(),
        message: "big: no host can take it".into(),
        details: Vec::new(),
    };
    let fake = drained(v1::DrainPhase::Failed, Some(why));
    let ended = fake.run("host drain host1 --on-stuck wait --deadline 10m");
    assert!(
        ended.code == Some(4) && ended.stderr.contains("big: no host can take it"),
        "{ended:?}"
    );
    let shown = fake.run("host show host1 -o json").json();
    assert_eq!(shown["drain"]["phase"], "failed");
    assert_eq!(fake.run("host drain host1 --dry-run --no-wait").code, Some(2));
}

#[test]
fn a_removed_host_returns_by_a_join() {
    let fake = Fake::start();
    fake.state().hosts = vec![host("host1")];
    let ended = fake.run("host remove host1");
    assert!(ended.stdout.contains("`ctl cluster join-token`"), "{ended:?}");
}

#[test]
fn a_cordoned_host_is_shown_with_the_reason_and_what_ends_it() {
    let fake = Fake::start();
    fake.state().hosts = vec![host("host1")];
    assert_eq!(fake.run("host cordon host1 --reason fans").code, Some(0));
    let shown = fake.run("host show host1").stdout;
    assert!(
        shown.contains("fans") && shown.contains("ctl host uncordon host1"),
        "{shown}"
    );
    assert_eq!(
        fake.run("host uncordon host1 -o json").json()["cordon"],
        json!(null)
    );
}

#[test]
fn pending_updates_are_listed_and_shown_and_unknown_is_not_zero() {
    let pending = v1::HostUpdates {
        packages: 12,
        drover_packages: 2,
        reboot_needed: true,
        ..Default::default()
    };
    let unknown = v1::HostUpdates {
        problem: "the mirror is away".into(),
        ..Default::default()
    };
    let fake = Fake::start();
    for (updates, cell, line) in [
        (None, " -", " unknown\n"),
        (Some(v1::HostUpdates::default()), " 0", " 0 pending\n"),
        (
            Some(pending),
            " 12,drover,reboot",
            " 12 pending, and 2 of Drover; a reboot is needed\n",
        ),
        (Some(unknown), " unknown", " unknown: the mirror is away\n"),
    ] {
        fake.state().hosts = vec![v1::Host {
            updates,
            ..host("host1")
        }];
        let (listed, shown) = (fake.run("host list").stdout, fake.run("host show host1").stdout);
        assert!(listed.trim_end().ends_with(cell), "{listed}");
        assert!(shown.contains(line), "{shown}");
    }
}

#[test]
fn a_hosts_bmc_is_named_with_who_may_use_it_and_taken_away_again() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    fake.state().hosts = vec![host("host1")];
    let file = |name: &str, text: &str| {
        let path = fake.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let certificate = file("bmc.pem", "shown");
    // As a Windows editor saves it.
    let login = file("login", "\u{feff}root:cal:vin\r\n");
    let named = format!(
        "host set host1 --bmc https://bmc1 --bmc-credentials {login} --bmc-certificate {certificate}"
    );
    let shown = fake.run(&format!("{named} --label rack=a -o json")).json();
    assert_eq!(shown["bmc"], "https://bmc1 root+cal:vin+shown");
    assert_eq!(shown["labels"], serde_json::json!(["rack=a"]));
    let set = fake.run(&named);
    assert!(set.stdout.contains("nothing could be compared"), "{set:?}");
    let shown = fake.run(&format!("{named} --bmc-accept-identity -o json")).json();
    assert_eq!(shown["bmc_identity"]["result"], "accepted");
    let broken = file("broken", "root\ncalvin\n");
    let refused = fake.run(&format!(
        "host set host1 --bmc https://bmc1 --bmc-credentials {broken}"
    ));
    assert!(
        refused.code == Some(2) && refused.stderr.contains("USER:PASSWORD"),
        "{refused:?}"
    );
    for line in [
        "host set host1",
        "host set host1 --bmc https://bmc1",
        "host set host1 --no-bmc --bmc x",
    ] {
        assert_eq!(fake.run(line).code, Some(2), "{line}");
    }
    let shown = fake
        .run("host set host1 --no-bmc --no-label rack=a -o json")
        .json();
    assert_eq!(shown["labels"], serde_json::json!([]));
    let ended = fake.run("host set host1 --no-bmc");
    assert!(
        ended.stdout.contains("is not powered off when it is lost"),
        "{ended:?}"
    );
}

#[test]
fn a_hosts_migration_bandwidth_is_set_shown_and_removed() {
    let fake = Fake::start();
    fake.state().hosts = vec![host("host1")];
    let set = fake
        .run("host set host1 --migration-bandwidth 1G --label rack=a -o json")
        .json();
    assert_eq!(set["migration_bandwidth_mib_s"], 1024);
    let shown = fake.run("host show host1");
    assert!(shown.stdout.contains("1024 MiB/s for migrations"), "{shown:?}");
    let removed = fake
        .run("host set host1 --migration-bandwidth unlimited -o json")
        .json();
    assert!(removed["migration_bandwidth_mib_s"].is_null());
    assert_eq!(removed["labels"], serde_json::json!(["rack=a"]));
}
