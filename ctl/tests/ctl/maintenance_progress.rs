//! What a maintenance run checks first, records, skips and reports.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_proto::v1::{self, DrainPhase};

use crate::cluster::host;
use crate::fake::{Ended, Fake};
use crate::host::drained;
use crate::maintenance::maintenance_run;

const ECHO: &str = "echo $DROVER_HOST";
const FAILS_ON_HOST3: &str = "echo $DROVER_HOST; test $DROVER_HOST != host3";

/// Three hosts whose drains end at once. That of host1 does so only until a run restores any host.
fn three_hosts() -> Fake {
    let fake = drained(DrainPhase::Empty, None);
    for name in ["host2", "host3"] {
        let drain = fake.state().hosts[0].drain.clone();
        fake.state().hosts.push(v1::Host { drain, ..host(name) });
    }
    fake
}

fn cordon(fake: &Fake, index: usize, reason: &str) {
    fake.state().hosts[index].cordon.get_or_insert_default().reason = reason.into();
}

fn record(fake: &Fake) -> PathBuf {
    fake.dir.path().join("state/maintenance-test.json")
}

fn set_changed(fake: &Fake, time: SystemTime) {
    File::open(record(fake)).unwrap().set_modified(time).unwrap();
}

/// The options at the end of a refusal, from `--hosts` to the error code.
fn advised(refused: &Ended) -> &str {
    assert_eq!(
        (refused.code, refused.stdout.as_str()),
        (Some(4), ""),
        "{refused:?}"
    );
    let options = &refused.stderr[refused.stderr.rfind("--hosts").unwrap()..];
    options.split_once(" [").unwrap().0
}

#[test]
fn a_cordon_refuses_the_run_and_the_dry_run_before_any_change() {
    let fake = three_hosts();
    cordon(&fake, 2, "bad fan");
    for options in ["--hosts host2,host3 --dry-run", "--hosts host2,host3"] {
        assert_eq!(advised(&maintenance_run(&fake, options, ECHO)), "--hosts host2");
    }
    assert_eq!(maintenance_run(&fake, "--hosts host3", ECHO).code, Some(4));
    assert!(fake.calls("drain_host") == 0 && !record(&fake).exists());
    assert_eq!(maintenance_run(&fake, "--hosts host2", ECHO).code, Some(0));
}

#[test]
fn a_cordoned_host_can_be_left_out_of_an_unfinished_run_as_advised() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host3,host2", FAILS_ON_HOST3);
    cordon(&fake, 2, "bad fan");
    let refused = maintenance_run(&fake, "--hosts host3,host2", FAILS_ON_HOST3);
    let ended = maintenance_run(&fake, advised(&refused), FAILS_ON_HOST3);
    assert_eq!(ended.stdout, "host2\nhost2 is done\n", "{ended:?}");
}

#[test]
fn a_run_continues_without_a_host_that_was_removed() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host2,host3,host1", FAILS_ON_HOST3);
    fake.state().hosts.remove(1);
    let refused = maintenance_run(&fake, "--hosts host3", FAILS_ON_HOST3);
    assert!(refused.stderr.contains("0 of 2 hosts are done"), "{refused:?}");
    let (options, _) = advised(&refused).split_once(", or").unwrap();
    assert_eq!(options, "--hosts host3,host1");
    assert_eq!(maintenance_run(&fake, options, FAILS_ON_HOST3).stdout, "host3\n");
}

#[test]
fn the_same_command_continues_although_it_names_a_removed_host() {
    let fake = three_hosts();
    let run = || maintenance_run(&fake, "--hosts host3,host2", FAILS_ON_HOST3);
    assert_eq!(run().stdout, "host3\n");
    fake.state().hosts.remove(2);
    let ended = run();
    assert_eq!(ended.stdout, "host2\nhost2 is done\n", "{ended:?}");
    assert!(ended.stderr.contains("host3 was removed"), "{ended:?}");
    assert_eq!(run().code, Some(3), "no run excuses the name any more");
}

#[test]
fn a_run_with_only_finished_hosts_left_refuses_no_other_run() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host2,host3", FAILS_ON_HOST3);
    fake.state().hosts.remove(2);
    let ended = maintenance_run(&fake, "--hosts host2", "echo new");
    assert_eq!(ended.stdout, "new\nhost2 is done\n", "{ended:?}");
}

#[test]
fn a_replacement_for_the_last_host_does_not_make_the_run_repeat_the_others() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host2,host3", FAILS_ON_HOST3);
    fake.state().hosts.remove(2);
    let refused = maintenance_run(&fake, "", FAILS_ON_HOST3);
    assert!(advised(&refused).starts_with("--hosts host2,"), "{refused:?}");
}

#[test]
fn a_damaged_record_is_replaced_only_on_request() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host2,host3", FAILS_ON_HOST3);
    fs::write(record(&fake), "").unwrap();
    let refused = maintenance_run(&fake, "--hosts host2,host3", ECHO);
    assert_eq!((refused.code, refused.stdout.as_str()), (Some(4), ""));
    assert!(refused.stderr.contains("maintenance-test.json"), "{refused:?}");
    assert_eq!(maintenance_run(&fake, "--hosts host2 --anew", ECHO).code, Some(0));
}

#[test]
fn a_command_that_has_succeeded_is_neither_skipped_nor_repeated_silently() {
    let interrupted = || {
        let fake = three_hosts();
        fs::create_dir_all(record(&fake).parent().unwrap()).unwrap();
        let run = r#"{"exec":"true","hosts":["host1","host2","host3"],"done":[],"ran":{"host1":""}}"#;
        fs::write(record(&fake), run).unwrap();
        fake
    };
    let options = "--hosts host1,host2,host3";
    let ended = maintenance_run(&interrupted(), options, "true");
    assert!(ended.stdout.contains("not repeated for host1"), "{ended:?}");

    let fake = interrupted();
    set_changed(&fake, UNIX_EPOCH);
    let refused = maintenance_run(&fake, options, "true");
    assert_eq!(advised(&refused), "--hosts host2,host3 --anew");

    let fake = interrupted();
    cordon(&fake, 2, "bad fan");
    let refused = maintenance_run(&fake, options, "true");
    assert_eq!(advised(&refused), "--hosts host2 --anew");
    let said = maintenance_run(&fake, advised(&refused), "true").stderr;
    assert!(
        said.contains("forgets that the command has succeeded for host1"),
        "{said}"
    );
}

#[test]
fn a_dead_host_is_named_beforehand_and_stops_the_run_with_a_remedy() {
    let fake = three_hosts();
    fake.state().hosts[2].set_state(v1::HostState::Down);
    let remedy = "`ctl host remove host3`";
    let planned = maintenance_run(&fake, "--hosts host2,host3 --dry-run", ECHO);
    assert!(planned.stderr.contains(remedy), "{planned:?}");
    let ended = maintenance_run(&fake, "--hosts host2,host3", ECHO);
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(4), "host2\n"));
    assert!(ended.stderr.lines().last().unwrap().contains(remedy), "{ended:?}");
}

#[test]
fn a_run_whose_hosts_were_all_removed_is_replaced() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host3", "false");
    fake.state().hosts.remove(2);
    assert_eq!(
        maintenance_run(&fake, "--hosts host2", "echo new; false").stdout,
        "new\n"
    );
    assert!(fs::read_to_string(record(&fake)).unwrap().contains("echo new"));
}

#[test]
fn a_new_run_names_the_host_that_the_discarded_one_left_drained() {
    let fake = three_hosts();
    maintenance_run(&fake, "--hosts host3", "false");
    cordon(&fake, 2, "maintenance run");
    let remedy = "`ctl host restore host3`";
    let again = maintenance_run(&fake, "--hosts host3 --anew", "false").stderr;
    assert!(
        again.contains("without --anew to continue") && !again.contains(remedy),
        "{again}"
    );
    let ended = maintenance_run(&fake, "--hosts host2 --anew", "true");
    assert!(
        ended.code == Some(0) && ended.stderr.contains(remedy),
        "{ended:?}"
    );
}

#[test]
fn a_run_warns_of_data_that_stays_on_a_host() {
    let fake = three_hosts();
    fake.state().hosts[1].drain.as_mut().unwrap().remaining_data = "2 volumes".into();
    let said = maintenance_run(&fake, "--hosts host2,host3", "true").stderr;
    let warning = "data stays on host2, and is unavailable while that host is off: 2 volumes";
    assert!(
        said.contains(warning) && !said.contains("stays on host3"),
        "{said}"
    );
}

#[test]
fn a_host_that_is_named_twice_is_maintained_and_reported_once() {
    let ended = maintenance_run(&three_hosts(), "--hosts host3,host3", ECHO);
    assert_eq!(ended.stdout, "host3\nhost3 is done\n", "{ended:?}");
    assert!(!ended.stderr.contains("is done"), "{ended:?}");
}

#[test]
fn a_run_that_was_idle_for_a_day_skips_no_host_unasked() {
    for starts_again in [false, true] {
        let fake = three_hosts();
        let run = |options: &str| maintenance_run(&fake, options, FAILS_ON_HOST3);
        assert_eq!(run("--hosts host2,host3").stdout, "host2\nhost3\n");
        let changed = SystemTime::now() - Duration::from_secs(23 * 3600);
        set_changed(&fake, changed);
        assert_eq!(run("--hosts host2,host3").stdout, "host3\n");
        let after_retry = fs::metadata(record(&fake)).unwrap().modified().unwrap();
        assert!(after_retry <= changed, "a failed attempt is no progress");

        set_changed(&fake, UNIX_EPOCH + Duration::from_secs(86_400));
        let refused = run("--hosts host2,host3");
        assert!(refused.stderr.contains("idle since 1970-01-02T"), "{refused:?}");
        let (options, hosts) = match starts_again {
            true => ("--hosts host2,host3 --anew", "host2\nhost3\n"),
            false => (advised(&refused), "host3\n"),
        };
        assert_eq!(run(options).stdout, hosts);
    }
}

#[test]
fn a_run_continues_the_record_of_an_older_release_and_names_the_skipped_hosts() {
    let fake = three_hosts();
    fs::create_dir_all(record(&fake).parent().unwrap()).unwrap();
    let old = r#"{"exec":"true","hosts":["host2","host3"],"done":["host2"],"ran":{}}"#;
    fs::write(record(&fake), old).unwrap();
    let ended = maintenance_run(&fake, "--hosts host2,host3", "true");
    let summary = "all 2 hosts are done\nhost2 was skipped, because it was done at 2";
    assert!(ended.stdout.starts_with(summary), "{ended:?}");
    assert!(fake.calls("drain_host") == 1 && !record(&fake).exists());
}
