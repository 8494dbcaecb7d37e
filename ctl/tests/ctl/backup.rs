//! `ctl backup`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use drover_proto::v1::OperationState::{Failed, Running, Succeeded};
use drover_proto::{ApiError, Code, v1};
use serde_json::json;

use crate::availability::assert_says;
use crate::fake::{Ended, Fake, vm};
use crate::operation::operation;

const ADD: &str = "backup store add far s3:https://s3.invalid/vms";

/// Runs `ctl` in the folder of the test's files.
fn run(fake: &Fake, line: &str) -> Ended {
    Ended::new(fake.ctl(line).current_dir(fake.dir.path()).output().unwrap())
}

fn succeeds(fake: &Fake, line: &str) -> Ended {
    let ended = run(fake, line);
    assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
    ended
}

/// A cluster whose stopped VM `shop` has a backup from the time when it was named `web`.
fn cluster() -> Fake {
    let backup = v1::VmBackup {
        id: "1a2b3c4d".to_owned(),
        store: "far".to_owned(),
        vm: "web".to_owned(),
        uuid: "u1".to_owned(),
        time_ms: 1000,
        ..Default::default()
    };
    let mut shop = vm("shop", v1::VmState::Stopped);
    shop.desired_running = false;
    shop.spec.as_mut().unwrap().uuid = "u1".to_owned();
    let fake = Fake::start();
    let mut state = fake.state();
    state.feature_level = 4;
    state.vms.insert("shop".to_owned(), (shop, vec![]));
    state.operation = vec![operation(Succeeded)];
    state.backups.listing.backups = vec![backup.clone()];
    state.backups.statuses = vec![
        v1::BackupStatus {
            vm: "db".to_owned(),
            ..Default::default()
        },
        v1::BackupStatus {
            vm: "shop".to_owned(),
            store: "far".to_owned(),
            last_good: Some(backup),
            ..Default::default()
        },
    ];
    drop(state);
    fake
}

#[test]
fn a_new_key_is_private_and_a_failed_add_is_repeated_with_it() {
    let fake = Fake::start();
    let (line, path) = (
        format!("{ADD} --new-key far.key"),
        fake.dir.path().join("far.key"),
    );
    fake.state().refuse_all = Some(ApiError::new(Code::StoreUnreachable, "no answer"));
    assert_eq!(run(&fake, &line).code, Some(1));
    let key = fs::read_to_string(&path).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    fake.state().refuse_all = None;
    let added = succeeds(&fake, &line);
    assert_eq!(fs::read_to_string(&path).unwrap(), key);
    assert_eq!(
        fake.state().backups.store.as_ref().unwrap().recovery_key,
        key.trim()
    );
    assert!(!format!("{added:?}").contains(key.trim()), "{added:?}");

    fs::write(&path, "my notes").unwrap();
    let refused = run(&fake, &line);
    assert!(
        refused.code == Some(2) && !refused.stderr.contains("is used"),
        "{refused:?}"
    );
    assert_eq!(fs::read_to_string(&path).unwrap(), "my notes");
}

#[test]
fn credentials_are_sent_and_never_printed() {
    let fake = Fake::start();
    let (line, path) = (
        format!("{ADD} --new-key far.key --credentials s3.env"),
        fake.dir.path().join("s3.env"),
    );
    fs::write(&path, "AWS_SECRET_ACCESS_KEY=hush\nhush\n").unwrap();
    let refused = run(&fake, &line);
    assert!(
        refused.code == Some(2) && !refused.stderr.contains("hush"),
        "{refused:?}"
    );

    let text = "\u{feff}export AWS_ACCESS_KEY_ID=\"ID\"\r\nexport AWS_SECRET_ACCESS_KEY=hush\r\n";
    fs::write(
        &path,
        text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();
    let added = succeeds(&fake, &format!("{line} --json"));
    assert!(!format!("{added:?}").contains("hush"), "{added:?}");
    assert_eq!(added.json()["cluster_backup_minutes"], 60);
    let sent = fake.state().backups.store.clone().unwrap().credentials.unwrap();
    assert_eq!((&*sent.user, &*sent.secret), ("ID", "hush"));
}

#[test]
fn store_set_keeps_the_other_settings() {
    let fake = Fake::start();
    succeeds(&fake, &format!("{ADD} --new-key far.key --append-only"));
    let store = succeeds(&fake, "backup store set far --bandwidth 10MiB --json").json();
    assert_eq!(
        (&store["append_only"], &store["bandwidth_mib_s"]),
        (&json!(true), &json!(10))
    );
    let sent = fake.state().backups.store.clone().unwrap();
    assert!(sent.replace && sent.credentials.is_none() && sent.recovery_key.is_empty());
    assert_eq!(run(&fake, "backup store set near --append-only").code, Some(3));
    succeeds(&fake, "backup store remove far");
    assert_eq!(succeeds(&fake, "backup store list -q").stdout, "");
}

#[test]
fn undelete_continues_until_all_files_are_recovered() {
    let fake = Fake::start();
    let part = |(files, incomplete)| v1::UndeleteBackupStoreResponse { files, incomplete };
    fake.state().backups.undeleted = [(2, false), (0, true), (5, true)].map(part).to_vec();
    assert_eq!(
        succeeds(&fake, "backup store undelete far --json").json()["files"],
        7
    );
}

#[test]
fn a_policy_has_defaults_and_is_changed_in_parts() {
    let fake = Fake::start();
    let line =
        "backup policy create nightly --store far --label env=prod --at 14:00,2:00 --keep daily=7,monthly=12";
    let mut policy = succeeds(&fake, &format!("{line} --json")).json();
    assert_eq!(policy["times"], json!(["02:00", "14:00"]));
    assert_eq!(policy["keep"]["monthly"], 12);
    assert_eq!(
        (&policy["verify_days"], &policy["audit_days"]),
        (&json!(30), &json!(30))
    );
    policy["paused"] = json!(true);
    policy["labels"] = json!([]);
    assert_eq!(
        succeeds(&fake, "backup policy set nightly --pause --all-vms --json").json(),
        policy
    );
    assert!(
        succeeds(&fake, "backup policy list")
            .stdout
            .contains("daily=7,monthly=12")
    );
    succeeds(&fake, "backup policy delete nightly");
    assert_eq!(run(&fake, "backup policy set nightly --resume").code, Some(3));
}

#[test]
fn commands_wait_for_their_operation_and_report_its_failure() {
    let fake = cluster();
    for line in [
        "backup create shop",
        "backup verify shop",
        "backup prune shop",
        "backup protect shop@latest",
        "backup delete shop@1a2b3c4d",
        "backup restore shop@latest --as web2",
        "backup attach shop@latest --to rescue",
    ] {
        let failed = v1::OperationRecord {
            reason: Some(ApiError::new(Code::StoreFull, "no room").into()),
            ..operation(Failed)
        };
        fake.state().operation = vec![operation(Running), failed];
        let ended = run(&fake, line);
        assert!(
            ended.code == Some(1) && ended.stderr.contains("[store_full]"),
            "{ended:?}"
        );
    }
    fake.state().operation = vec![operation(Running), operation(Succeeded)];
    assert_eq!(
        succeeds(&fake, "backup create shop --no-wait --json").json()["id"],
        "o7"
    );
    assert_eq!(
        succeeds(&fake, "backup create shop --json").json()["id"],
        "1a2b3c4d"
    );
}

#[test]
fn a_restore_needs_confirmation_only_if_it_replaces_disks() {
    let fake = cluster();
    let refused = run(&fake, "backup restore web@latest");
    assert!(
        refused.code == Some(2) && refused.stderr.contains("the disks of shop"),
        "{refused:?}"
    );
    assert_eq!(run(&fake, "backup restore web@ffffffff").code, Some(3));
    assert_eq!(fake.calls("restore_vm_backup"), 0);

    succeeds(&fake, "backup restore web@latest --yes");
    fake.state().vms.clear();
    succeeds(
        &fake,
        "backup restore web@1a2b3c4d --pool fast --network lan=test",
    );
    let sent = fake.state().backups.restores.pop().unwrap();
    assert_eq!(
        [&*sent.backup, &*sent.pool, &*sent.networks[0].to],
        ["1a2b3c4d", "fast", "test"]
    );
    succeeds(&fake, "backup restore web@1a2b3c4d --network lan=");
    assert_eq!(fake.state().backups.restores.pop().unwrap().networks[0].to, "");
}

#[test]
fn restore_prompt_says_what_happens_to_a_volume_that_is_out_of_reach() {
    let fake = cluster();
    fake.state().volumes = vec![v1::Volume {
        name: "shop-data".to_owned(),
        pool: "local-host3".to_owned(),
        vms: vec!["shop".to_owned()],
        unavailable_reason: "host3 is down".to_owned(),
        ..Default::default()
    }];
    for (level, fate) in [
        (4, "stays for `ctl volume adopt`"),
        (3, "is deleted when their host returns"),
    ] {
        fake.state().feature_level = level;
        let refused = run(&fake, "backup restore web@latest");
        let words = format!("(shop-data in pool local-host3): their data {fate}");
        assert!(refused.stderr.contains(&words), "{refused:?}");
    }
}

#[test]
fn a_restore_prints_the_notes_of_its_operation() {
    let fake = cluster();
    let notes = [
        (Code::SettingKept, "kept: priority"),
        (Code::ImageNotFound, "host2 lacks the kernel"),
    ];
    fake.state().operation = vec![v1::OperationRecord {
        notes: notes
            .map(|(code, message)| ApiError::new(code, message).into())
            .into(),
        ..operation(Succeeded)
    }];
    for line in ["backup restore shop@latest --as vm1", "operation wait o7"] {
        let ended = succeeds(&fake, line);
        assert!(
            ended
                .stderr
                .contains("kept: priority\nwarning: host2 lacks the kernel"),
            "{ended:?}"
        );
    }
    let ended = succeeds(&fake, "backup restore shop@latest --as vm1 --json");
    assert_eq!(ended.json()["notes"][0]["code"], "setting_kept");
    assert!(
        succeeds(&fake, "operation show o7")
            .stdout
            .contains("kept: priority")
    );
}

#[test]
fn a_vm_that_is_being_restored_is_shown_as_such() {
    let fake = cluster();
    for (vm, _) in fake.state().vms.values_mut() {
        (vm.restoring_backup, vm.operation) = ("1a2b3c4d".to_owned(), "o7".to_owned());
    }
    let stopped = succeeds(&fake, "vm stop shop");
    assert!(
        stopped.stdout.contains("operation o7 is restoring it"),
        "{stopped:?}"
    );
}

#[test]
fn a_list_names_what_could_not_be_read() {
    let fake = cluster();
    fake.state().backups.listing.problems =
        vec![ApiError::new(Code::StoreUnreachable, "near is down").into()];
    let listed = succeeds(&fake, "backup list -q");
    assert!(
        listed.stdout == "1a2b3c4d\n" && listed.stderr.contains("near is down"),
        "{listed:?}"
    );
    fake.state().backups.listing.backups.clear();
    assert_eq!(run(&fake, "backup list").code, Some(1));
}

#[test]
fn status_shows_vms_without_a_backup() {
    let status = succeeds(&cluster(), "backup status");
    let row: Vec<_> = status.stdout.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..3], ["db", "-", "no-backup"]);
    assert!(status.stderr.contains("VMs with a backup: 1 of 2"), "{status:?}");
}

#[test]
fn vm_show_mentions_the_last_backup_if_the_controller_knows_backups() {
    let fake = cluster();
    assert!(
        succeeds(&fake, "vm show shop")
            .stderr
            .contains("in store far: 1a2b3c4d")
    );
    fake.state().unknown_calls = vec!["list_backup_status"];
    assert_eq!(succeeds(&fake, "vm show shop").stderr, "");
}

fn reason(code: Code, message: &str) -> v1::Reason {
    ApiError::new(code, message).into()
}

fn problem(kind: &str, message: &str) -> v1::BackupProblem {
    v1::BackupProblem {
        kind: kind.to_owned(),
        policy: String::new(),
        reason: Some(reason(Code::BackupStale, message)),
    }
}

#[test]
fn store_set_chooses_the_login_by_the_url() {
    let fake = Fake::start();
    let text =
        "AWS_ACCESS_KEY_ID=ID\nAWS_SECRET_ACCESS_KEY=s3\nRESTIC_REST_USERNAME=ada\nRESTIC_REST_PASSWORD=rest";
    fs::write(fake.dir.path().join("both.env"), text).unwrap();
    for (line, secret) in [
        ("add far rest:https://nas.invalid --new-key far.key", "rest"),
        ("set far", "rest"),
        ("set far --url s3:https://s3.invalid/vms", "s3"),
    ] {
        succeeds(&fake, &format!("backup store {line} --credentials both.env"));
        let sent = fake.state().backups.store.clone().unwrap();
        assert_eq!(sent.credentials.unwrap().secret, secret, "{line}");
    }
}

#[test]
fn only_a_new_key_may_create_a_store() {
    let fake = Fake::start();
    for (option, must_exist) in [("--new-key", false), ("--key", true)] {
        succeeds(&fake, &format!("{ADD} {option} far.key"));
        assert_eq!(
            fake.state().backups.store.as_ref().unwrap().must_exist,
            must_exist
        );
    }
}

#[test]
fn store_options_are_sent_and_warnings_are_printed() {
    let fake = cluster();
    fake.state().backups.store_warnings = vec![reason(Code::StoreFull, "no room")];
    let added = succeeds(&fake, &format!("{ADD} --new-key far.key --read-only -q"));
    assert!(added.stderr.contains("warning: no room"), "{added:?}");
    assert_says(&fake, "backup store list", 0, "read-only");
    succeeds(
        &fake,
        "backup store set far --no-read-only --expire-deleted-days 9 --total-bandwidth 800K",
    );
    let sent = fake.state().backups.store.clone().unwrap().store.unwrap();
    assert_eq!(
        (
            sent.read_only,
            sent.expire_deleted_days,
            sent.total_bandwidth_kib_s
        ),
        (Some(false), Some(9), Some(800))
    );
}

#[test]
fn store_check_asks_the_leader_and_every_host() {
    let fake = Fake::start();
    let host = |name: &str| v1::Host {
        spec: Some(v1::HostSpec {
            name: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    fake.state().hosts = vec![host("host1"), host("host2")];
    fake.state().backups.failing = Some("host2".to_owned());
    assert_says(
        &fake,
        "backup store check far",
        1,
        "leader: 1 ok\nhost1: 1 ok\nhost2: 1 failed",
    );
    assert_eq!(
        succeeds(&fake, "backup store check far --host host1").stdout,
        "host1: 1 ok\n"
    );
}

#[test]
fn pruning_all_vms_continues_after_a_failure() {
    let fake = cluster();
    succeeds(&fake, &format!("{ADD} --new-key far.key"));
    let shop = fake.state().backups.statuses.pop().unwrap();
    let namesakes = ["u1", "u2"].map(|uuid| v1::BackupStatus {
        uuid: uuid.to_owned(),
        vm_deleted: uuid == "u1",
        ..shop.clone()
    });
    fake.state().backups.statuses.extend(namesakes);
    fake.state().backups.failing = Some("u1".to_owned());
    assert_says(&fake, "backup prune --damaged", 2, "--yes");
    assert_says(&fake, "backup prune --store near", 3, "not found");
    assert_eq!(fake.calls("prune_vm_backups"), 0);

    assert_says(&fake, "backup prune --damaged --yes", 1, "done: 1 of 2");
    let sent = fake.state().backups.prunes.pop().unwrap();
    assert_eq!((&*sent.vm, &*sent.store, sent.damaged), ("shop", "far", true));
    succeeds(&fake, "backup store set far --append-only");
    assert_eq!(succeeds(&fake, "backup prune --json").json(), json!([]));
}

#[test]
fn protection_and_exclusion_are_set_and_cleared() {
    let fake = cluster();
    for (protect, exclude, is_set) in [("protect", "exclude", true), ("unprotect", "include", false)] {
        succeeds(&fake, &format!("backup {protect} shop@1a2b3c4d"));
        assert_eq!(fake.state().backups.protections.pop().unwrap().protected, is_set);
        let volume = succeeds(&fake, &format!("backup {exclude} data --json")).json();
        assert_eq!(volume["backup_excluded"], is_set);
    }
}

#[test]
fn a_restore_of_one_volume_never_reaches_a_cluster_that_would_restore_all() {
    let fake = cluster();
    let line = "backup restore shop@latest --volume data --allow-damage";
    assert_says(&fake, line, 2, "replace data of shop");
    succeeds(&fake, &format!("{line} --yes"));
    let sent = fake.state().backups.restores.pop().unwrap();
    assert!(sent.allow_damage && sent.volumes == ["data"], "{sent:?}");
    fake.state().feature_level = 3;
    assert_ne!(
        run(&fake, "backup restore shop@latest --volume data --yes").code,
        Some(0)
    );
    assert_eq!(fake.calls("restore_vm_backup"), 1);
}

#[test]
fn an_incomplete_list_is_continued_while_it_grows() {
    let fake = cluster();
    let part = |count| v1::ListVmBackupsResponse {
        backups: vec![v1::VmBackup::default(); count],
        problems: vec![reason(Code::StoreUnreachable, "out of time")],
        incomplete: true,
        notes: Vec::new(),
    };
    fake.state().backups.partial_listings = [2, 1, 1, 0, 0].map(part).into();
    let listed = succeeds(&fake, "backup list -q");
    assert_eq!((&*listed.stdout, &*listed.stderr), ("1a2b3c4d\n", ""));
    fake.state().backups.listing = part(0);
    assert_says(&fake, "backup list", 1, "out of time");
}

#[test]
fn a_list_marks_backups_and_names_namesakes() {
    let fake = cluster();
    fake.state().backups.listing.notes = vec![reason(Code::VmNotFound, "u0 had this name")];
    for backup in &mut fake.state().backups.listing.backups {
        backup.damage = Some(reason(Code::BackupDamaged, "a pack is lost"));
        backup.protected = true;
        backup.warnings = vec![reason(Code::BackupDegraded, "not frozen")];
        backup.excluded = vec!["scratch".to_owned()];
    }
    for words in [
        "damaged,protected,degraded,partial",
        "a pack is lost",
        "u0 had this name",
    ] {
        assert_says(&fake, "backup list shop", 0, words);
    }
}

#[test]
fn a_backup_is_ok_only_with_a_policy() {
    let fake = cluster();
    for (policies, state) in [(vec!["nightly".to_owned()], " ok "), (Vec::new(), " manual ")] {
        fake.state().backups.statuses[1].policies = policies;
        assert_says(&fake, "backup status", 0, state);
    }
}

#[test]
fn status_shows_every_problem() {
    let fake = cluster();
    fake.state().backups.statuses[1].problems = vec![
        problem("damaged", "a pack is lost"),
        problem("failed", "first"),
        problem("failed", "second"),
    ];
    for words in [" damaged,failed ", "a pack is lost", "second", "with problems: 1"] {
        assert_says(&fake, "backup status", 0, words);
    }
    assert_says(&fake, "vm show shop", 0, "(damaged, failed)");
}

#[test]
fn a_label_change_warns_if_it_ends_the_backups() {
    let fake = cluster();
    assert_eq!(succeeds(&fake, "vm set shop --label env=prod").stderr, "");
    fake.state().backups.statuses[1].problems = vec![problem("unscheduled", "no policy")];
    assert_says(
        &fake,
        "vm set shop --label env=production -q",
        0,
        "warning: shop: no policy",
    );
}

#[test]
fn a_policy_says_what_it_selects_and_keeps() {
    let fake = cluster();
    let line = "backup policy create p --store far --at 2:00 --days Mon..Wed,Sun --keep daily=7";
    assert_says(&fake, line, 0, "selects no VM");
    assert_says(&fake, "backup policy list", 0, "mon,tue,wed,sun");
    fake.state().backups.statuses[1].policies = vec!["p".to_owned()];
    assert_says(&fake, "backup policy set p --all-vms", 0, "selects 1 VM");
    assert_says(
        &fake,
        "backup policy set p --keep daily=0",
        0,
        "every backup is kept",
    );
    assert_says(
        &fake,
        "backup policy set p --time-zone=",
        2,
        "--time-zone is empty",
    );
}

#[test]
fn the_id_of_the_latest_backup_is_printed() {
    let fake = cluster();
    for (line, title) in [
        (
            "backup restore shop@latest --yes",
            "restore shop from backup 1a2b3c4d",
        ),
        (
            "backup attach shop@latest --to db",
            "attach backup 1a2b3c4d of shop to db",
        ),
    ] {
        fake.state().operation = vec![v1::OperationRecord {
            title: title.to_owned(),
            ..operation(Succeeded)
        }];
        assert_says(&fake, line, 0, "shop@1a2b3c4d");
    }
}
