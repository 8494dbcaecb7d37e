//! Tests observations and changes with `answers.json`: shortened answers of Debian 12's Ceph 16.2.15 on three hosts. All but
//! `mgr dump`, `time-sync-status` and `config show` were recorded while osd.2 was down.

use std::cell::RefCell;
use std::io;
use std::time::{Duration, Instant};

use drover_proto::Code;
use drover_proto::v1::{
    CallCephRequest, CephAction, CephHealth, CephObservation, CephOsd, CephQuestion, CephUsage,
};
use drover_rbd::Reply;
use proptest::prelude::{ProptestConfig, any};
use proptest::test_runner::RngSeed;
use proptest::{prop_assert, prop_assert_eq, proptest};
use serde_json::{Value, json};

use super::commands::{Commands, Failure};
use super::{changes, formats, observation};

const FSID: &str = "d407e400-0000-4000-8000-000000000001";

/// Replays the answers by their commands' prefixes. Other commands succeed.
struct Recorded {
    answers: Value,
    sent: RefCell<Vec<Value>>,
}

impl Commands for Recorded {
    fn send(&self, command: &Value) -> io::Result<Reply> {
        self.sent.borrow_mut().push(command.clone());
        let answer = &self.answers[command["prefix"].as_str().unwrap()];
        Ok(Reply {
            errno: answer["errno"].as_i64().unwrap_or(0) as i32,
            output: answer["output"].to_string().into_bytes(),
            status: answer["status"].as_str().unwrap_or_default().to_owned(),
        })
    }
}

impl Recorded {
    fn new() -> Self {
        Self {
            answers: serde_json::from_str(include_str!("answers.json")).unwrap(),
            sent: RefCell::default(),
        }
    }

    fn with_errno(mut self, prefix: &str, errno: i32) -> Self {
        self.answers[prefix] = json!({"errno": errno});
        self
    }

    fn output(&mut self, prefix: &str) -> &mut Value {
        &mut self.answers[prefix]["output"]
    }

    /// The prefixes of the commands so far, separated by commas.
    fn prefixes(&self) -> String {
        let sent = self.sent.borrow();
        let prefixes: Vec<&str> = sent
            .iter()
            .filter_map(|command| command["prefix"].as_str())
            .collect();
        prefixes.join(", ")
    }

    /// The arguments of the first command with this prefix.
    fn arguments(&self, prefix: &str) -> Value {
        let sent = self.sent.borrow().clone();
        let mut command = sent
            .into_iter()
            .find(|command| command["prefix"] == prefix)
            .unwrap();
        let fields = command.as_object_mut().unwrap();
        fields.remove("prefix");
        assert_eq!(fields.remove("format"), Some(json!("json")));
        command
    }

    fn observe_within(&self, seconds: u64, questions: &[CephQuestion]) -> Result<CephObservation, Failure> {
        let request = CallCephRequest {
            questions: questions.to_vec(),
            with_disks: true,
            ..CallCephRequest::default()
        };
        observation::observe(self, &request, Instant::now() + Duration::from_secs(seconds))
    }

    fn observe(&self, questions: &[CephQuestion]) -> CephObservation {
        self.observe_within(3600, questions).unwrap()
    }

    fn agrees(&self, question: CephQuestion) -> bool {
        self.observe(&[question]).answers[0].yes
    }

    fn apply(&self, request: CallCephRequest) -> Result<(), Code> {
        changes::apply(self, &request).map_err(|fault| fault.code)
    }
}

fn uuids(osds: &[u32]) -> Vec<String> {
    osds.iter()
        .map(|osd| format!("d407e400-0000-4000-8000-{:012}", osd + 11))
        .collect()
}

fn stop(osds: &[u32]) -> CephQuestion {
    CephQuestion {
        osds: uuids(osds),
        destroy: false,
    }
}

fn destroy(osds: &[u32]) -> CephQuestion {
    CephQuestion {
        osds: uuids(osds),
        destroy: true,
    }
}

fn change(action: CephAction, osds: &[u32], name: &str) -> CallCephRequest {
    CallCephRequest {
        action: action.into(),
        fsid: FSID.to_owned(),
        deadline_boottime_ns: u64::MAX,
        osds: uuids(osds),
        name: name.to_owned(),
        ..CallCephRequest::default()
    }
}

#[test]
fn an_observation_describes_a_ceph_with_a_dead_disk() {
    let seen = Recorded::new().observe(&[]);
    assert_eq!((seen.fsid.as_str(), seen.osd_epoch), (FSID, 30));
    assert_eq!(seen.flags[0], "sortbitwise");
    assert_eq!(seen.managers, ["node1", "node2", "node3"]);
    assert_eq!(seen.monitors[1].address, "10.0.0.2");
    assert_eq!(seen.checks[0].message, "1 osds down");
    let first = CephOsd {
        uuid: uuids(&[0]).remove(0),
        address: "10.0.0.1".to_owned(),
        up: true,
        is_in: true,
        size_bytes: 4_292_870_144,
        used_bytes: 313_732 * 1024,
        placement_groups: 32,
        device: "/dev/loop0".to_owned(),
        version: "16.2.15".to_owned(),
        encrypts: Some(false),
        ..CephOsd::default()
    };
    assert_eq!(seen.osds[0], first);
    assert_eq!((seen.osds[2].up, seen.osds[2].down_at), (false, 28));
    let usage = CephUsage {
        size_bytes: 12_878_610_432,
        used_bytes: 946_929_664,
        placement_groups: 32,
        degraded_groups: 32,
        ..CephUsage::default()
    };
    assert_eq!(seen.usage, Some(usage));
}

#[test]
fn the_status_gives_quorum_unmuted_checks_and_inactive_groups() {
    let mut ceph = Recorded::new();
    let status = ceph.output("status");
    status["quorum_names"] = json!(["node1", "node3"]);
    status["health"]["checks"]["OSD_DOWN"]["muted"] = json!(true);
    status["health"]["checks"]["PG_DEGRADED"]["severity"] = json!("HEALTH_ERR");
    status["pgmap"]["pgs_by_state"] = json!([
        {"state_name": "stale+active+clean", "count": 1},
        {"state_name": "activating", "count": 1},
        {"state_name": "active+clean+laggy", "count": 1},
        {"state_name": "active+remapped+backfill_wait", "count": 29},
    ]);
    let seen = ceph.observe(&[]);
    assert!(seen.monitors[0].in_quorum && !seen.monitors[1].in_quorum);
    let severities: Vec<CephHealth> = seen.checks.iter().map(|check| check.severity()).collect();
    assert_eq!(severities, [CephHealth::Warning, CephHealth::Error]);
    let usage = seen.usage.unwrap();
    assert_eq!((usage.inactive_groups, usage.recovering_groups), (3, 29));
}

#[test]
fn clocks_are_known_only_after_ceph_has_measured_them() {
    let skews = |ceph: &Recorded| -> Vec<Option<i32>> {
        let monitors = ceph.observe(&[]).monitors;
        monitors.iter().map(|monitor| monitor.clock_skew_ms).collect()
    };
    let mut ceph = Recorded::new();
    ceph.output("time-sync-status")["time_skew_status"]["node2"]["skew"] = json!(-1.5);
    assert_eq!(skews(&ceph), [Some(0), Some(-1_500), None]);
    *ceph.output("time-sync-status") = json!({"timechecks": {"round": 0}});
    assert_eq!(skews(&ceph), [None; 3]);
    assert_eq!(
        skews(&ceph.with_errno("time-sync-status", libc::EACCES)),
        [None; 3]
    );
}

#[test]
fn an_osd_encrypts_only_if_it_refuses_plaintext_from_clients_and_osds() {
    let modes = |service: &str, cluster: &str| {
        json!([
            {"name": "ms_service_mode", "value": service},
            {"name": "ms_cluster_mode", "value": cluster},
        ])
    };
    for (settings, expected) in [
        (modes("secure", "secure"), Some(true)),
        (modes("secure crc", "secure"), Some(false)),
        (modes("secure", "crc"), Some(false)),
        (json!([]), None),
    ] {
        let mut ceph = Recorded::new();
        *ceph.output("config show") = settings;
        let found: Vec<Option<bool>> = ceph.observe(&[]).osds.iter().map(|osd| osd.encrypts).collect();
        assert_eq!(found, [expected, expected, None]);
    }
}

#[test]
fn settings_are_read_only_from_managed_osds_that_may_not_encrypt() {
    let observe = |pool: &str| {
        let request = CallCephRequest {
            pool: pool.to_owned(),
            with_disks: true,
            encrypting_osds: uuids(&[0]),
            ..CallCephRequest::default()
        };
        let ceph = Recorded::new();
        observation::observe(&ceph, &request, Instant::now() + Duration::from_secs(3600)).unwrap();
        ceph
    };
    assert_eq!(observe("").arguments("config show"), json!({"who": "osd.1"}));
    assert_eq!(
        observe("ceph1").prefixes(),
        "status, mon dump, osd dump, osd metadata, osd df"
    );
}

#[test]
fn only_an_osd_that_never_started_has_no_address() {
    let mut ceph = Recorded::new();
    let osds = &mut ceph.output("osd dump")["osds"];
    osds[0]["public_addrs"]["addrvec"][0]["addr"] = json!("[2001:db8::1]:6800");
    osds[1]["public_addrs"]["addrvec"][0]["addr"] = json!("unknown form");
    osds[2]["public_addrs"]["addrvec"] = json!([]);
    osds[2]["up_from"] = json!(0);
    let addresses: Vec<String> = ceph
        .observe(&[])
        .osds
        .into_iter()
        .map(|osd| osd.address)
        .collect();
    assert_eq!(addresses, ["2001:db8::1", "0.0.0.0", ""]);
}

#[test]
fn osds_show_their_flag_and_data_disk_unless_they_are_destroyed() {
    let mut ceph = Recorded::new();
    ceph.output("osd dump")["osds"][0]["state"] = json!(["exists", "noout", "up"]);
    ceph.output("osd dump")["osds"][2]["uuid"] = json!("00000000-0000-0000-0000-000000000000");
    *ceph.output("osd metadata") = json!([
        {"id": 0, "bluestore_bdev_devices": "sda", "device_ids": "sdaa=FAST_1,sda=LARGE_2"},
        {"id": 1},
    ]);
    let osds = ceph.observe(&[]).osds;
    let shown: Vec<(bool, &str)> = osds.iter().map(|osd| (osd.noout, osd.serial.as_str())).collect();
    assert_eq!(shown, [(true, "LARGE_2"), (false, "")]);
}

#[test]
fn nodown_is_found_on_osds_hosts_and_device_classes() {
    let mut ceph = Recorded::new();
    assert!(ceph.observe(&[]).nodown.is_empty());
    ceph.output("osd dump")["osds"][1]["state"] = json!(["exists", "nodown", "up"]);
    ceph.output("osd dump")["crush_node_flags"] = json!({"node1": ["noout"], "node3": ["nodown", "noin"]});
    ceph.output("osd dump")["device_class_flags"] = json!({"ssd": ["nodown"]});
    assert_eq!(ceph.observe(&[]).nodown, ["osd.1", "node3", "ssd"]);
}

#[test]
fn only_osds_that_are_up_need_cephs_consent_to_stop() {
    let ceph = Recorded::new();
    let answers = ceph.observe(&[stop(&[2, 9]), stop(&[0, 2])]).answers;
    assert!(answers[0].yes && !answers[1].yes);
    assert!(answers[1].message.contains("would become offline"));
    assert_eq!(ceph.arguments("osd ok-to-stop"), json!({"ids": ["0"]}));
    assert!(ceph.with_errno("osd ok-to-stop", 0).agrees(stop(&[0])));
}

#[test]
fn an_osd_is_safe_to_destroy_only_if_ceph_lists_it() {
    let mut ceph = Recorded::new();
    assert!(!ceph.agrees(destroy(&[2])) && ceph.agrees(destroy(&[9])));
    ceph.output("osd safe-to-destroy")["safe_to_destroy"] = json!([2]);
    assert!(ceph.agrees(destroy(&[2])) && !ceph.agrees(destroy(&[1, 2])));
    *ceph.output("osd safe-to-destroy") = json!({});
    assert!(!ceph.agrees(destroy(&[2])));
}

#[test]
fn a_hung_manager_is_asked_once_and_its_statistics_are_dropped() {
    let ceph = Recorded::new().with_errno("osd ok-to-stop", libc::ETIMEDOUT);
    let seen = ceph.observe(&[stop(&[0]), stop(&[1]), destroy(&[2])]);
    assert_eq!(seen.answers.iter().filter(|answer| !answer.yes).count(), 3);
    assert_eq!((seen.has_manager, seen.usage), (false, None));
    assert!(
        ceph.prefixes()
            .ends_with("mgr dump, osd ok-to-stop, osd metadata")
    );
}

#[test]
fn without_a_manager_or_time_the_answer_is_no() {
    let mut ceph = Recorded::new().with_errno("osd ok-to-stop", 0);
    assert!(!ceph.observe_within(0, &[stop(&[0])]).unwrap().answers[0].yes);
    assert_eq!(ceph.prefixes(), "status, mon dump, osd dump");
    ceph.output("status")["mgrmap"]["available"] = json!(false);
    assert!(!ceph.agrees(stop(&[0])));
    assert!(!ceph.prefixes().contains("osd df"));
}

#[test]
fn only_the_status_and_the_maps_are_required() {
    let prefixes = [
        "status",
        "mon dump",
        "osd dump",
        "mgr dump",
        "osd df",
        "osd metadata",
    ];
    // With 0, the command succeeds with malformed output.
    for errno in [0, libc::EACCES, libc::ETIMEDOUT] {
        let fails = |prefix: &str| {
            Recorded::new()
                .with_errno(prefix, errno)
                .observe_within(3600, &[])
                .is_err()
        };
        assert_eq!(prefixes.map(fails), [true, true, true, false, false, false]);
    }
}

#[test]
fn changes_name_only_the_osds_that_still_exist() {
    let noout = json!({"flags": "noout", "who": ["osd.1"]});
    for (action, prefix, arguments) in [
        (CephAction::SetNoout, "osd set-group", noout.clone()),
        (CephAction::UnsetNoout, "osd unset-group", noout),
        (CephAction::MarkOut, "osd out", json!({"ids": ["1"]})),
        (CephAction::MarkIn, "osd in", json!({"ids": ["1"]})),
    ] {
        let ceph = Recorded::new();
        ceph.apply(change(action, &[9], "")).unwrap();
        ceph.apply(change(action, &[1, 9], "")).unwrap();
        assert_eq!(ceph.arguments(prefix), arguments);
        for (errno, code) in [
            (libc::EACCES, Code::CephDenied),
            (libc::ETIMEDOUT, Code::CephUnavailable),
        ] {
            let failing = Recorded::new().with_errno(prefix, errno);
            assert_eq!(failing.apply(change(action, &[1], "")), Err(code));
        }
    }
}

#[test]
fn a_refused_change_sends_no_changing_command() {
    let purge = |osds: &[u32], host: &str| change(CephAction::Purge, osds, host);
    let (mut late, mut foreign) = (purge(&[2], ""), purge(&[2], ""));
    late.deadline_boottime_ns = 1;
    foreign.fsid = FSID.replace('d', "e");
    for (request, code) in [
        (late, Code::DeadlineExceeded),
        (foreign, Code::CephConflict),
        (purge(&[1, 2], "node2"), Code::CephUnsafe),
        (purge(&[2], "osd.1"), Code::InvalidArgument),
        (change(CephAction::RemoveMonitor, &[], ""), Code::InvalidArgument),
    ] {
        let ceph = Recorded::new();
        assert_eq!(ceph.apply(request), Err(code));
        assert_eq!(ceph.prefixes(), "osd dump");
    }
}

#[test]
fn a_purge_stops_a_running_osd_and_keeps_a_host_with_other_osds() {
    let mut ceph = Recorded::new().with_errno("osd crush remove", libc::ENOTEMPTY);
    ceph.output("osd dump")["osds"][1]["in"] = json!(0);
    ceph.apply(change(CephAction::Purge, &[1], "node2")).unwrap();
    assert_eq!(
        ceph.prefixes(),
        "osd dump, osd stop, osd down, osd purge-actual, osd crush remove"
    );
    assert_eq!(
        ceph.arguments("osd purge-actual"),
        json!({"id": 1, "yes_i_really_mean_it": true})
    );
}

#[test]
fn a_purge_fails_if_the_osd_has_returned_meanwhile() {
    let ceph = Recorded::new().with_errno("osd purge-actual", libc::EBUSY);
    assert_eq!(
        ceph.apply(change(CephAction::Purge, &[2], "node3")),
        Err(Code::CephUnavailable)
    );
    assert_eq!(ceph.prefixes(), "osd dump, osd purge-actual");
}

#[test]
fn a_repeated_purge_spares_a_new_osd_with_the_same_number() {
    let mut ceph = Recorded::new();
    ceph.output("osd dump")["osds"][2]["uuid"] = json!(uuids(&[9]).remove(0));
    ceph.apply(change(CephAction::Purge, &[2], "node3")).unwrap();
    assert_eq!(ceph.prefixes(), "osd dump, osd crush remove");
}

#[test]
fn a_monitor_is_removed_after_its_managers_key() {
    let ceph = Recorded::new();
    ceph.apply(change(CephAction::RemoveMonitor, &[], "node3"))
        .unwrap();
    assert_eq!(ceph.prefixes(), "osd dump, auth rm, mon remove");
    assert_eq!(ceph.arguments("auth rm"), json!({"entity": "mgr.node3"}));
    assert_eq!(ceph.arguments("mon remove"), json!({"name": "node3"}));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn numbers_that_are_not_finite_are_replaced_only_outside_strings(text in r#"(inf|nan|"|\\|é|\n){0,8}"#) {
        let output = format!("[{0},inf,-nan,{0}]", json!(text));
        let parsed: (String, f64, f64, String) = formats::parse(output.as_bytes()).unwrap();
        prop_assert_eq!(parsed, (text.clone(), 0.0, 0.0, text));
        for length in 0..output.len() {
            prop_assert!(formats::parse::<Value>(&output.as_bytes()[..length]).is_err());
        }
    }

    #[test]
    fn cephs_texts_become_short_lines(text in any::<String>()) {
        let shown = formats::printable(&format!("{text}\n\x1b").repeat(200));
        prop_assert!(shown.chars().count() <= formats::TEXT_CHARS_MAX && !shown.contains(char::is_control));
    }
}
