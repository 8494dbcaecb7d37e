//! Tests of the list, with states that real commands have made.

mod ceph;
mod late_runs;
mod successions;

use std::sync::Arc;
use std::time::Instant;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    self, AvailabilityWarning, CephClusterStatus, CephDaemon, CephDaemonKind, CephDaemonStatus, CephHealth,
    CephProblem, Command, ConnectionTable, CordonHostRequest, CreateVm, FailOverVm, HostDown, HostUp,
    PlaceVm, PoolStatus, Problem, RaiseFeatureLevel, Reason, ReportVmRequest, RestartPolicy,
    SetHostLabelsRequest, Severity, ShutdownClusterRequest, VmPending, VmSpec, VmState,
};
use drover_state::limits::{CRASH_LOOP_RESTARTS, HEALTHY_MS};
use drover_state::{State, rows_visited};
use drover_storage::DiskSpace;

use super::finding::{Controller, Sources};
use super::list::ProblemList;
use super::tracker::{PER_KIND_MAX, Tracker, WARM_UP};
use crate::reconcile::tests_support::{cluster, vm_spec};

const DAY_S: u64 = 86_400;

/// The leader of host1, host2 and host3. Each command takes a second of the cluster's time.
struct Leader {
    state: State,
    sources: Sources,
    tracker: Tracker,
    now: Instant,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            state: cluster(),
            sources: Sources::default(),
            tracker: Tracker::default(),
            now: Instant::now(),
        };
        let level = drover_state::levels::FEATURE_LEVEL;
        leader.apply(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        leader
    }

    fn apply(&mut self, kind: Kind) {
        self.sources.now_ms += 1_000;
        self.sources.applied += 1;
        let command = Command {
            now_ms: self.sources.now_ms,
            kind: Some(kind),
            ..Command::default()
        };
        drover_state::into_result(drover_state::apply(&mut self.state, &command).0).unwrap();
    }

    fn create(&mut self, vm: &str, start: bool) {
        let spec = Some(VmSpec {
            restart: RestartPolicy::OnFailure.into(),
            ..vm_spec(vm, 64)
        });
        self.apply(Kind::CreateVm(CreateVm { spec, start }));
    }

    fn start(&mut self, vm: &str, host: &str) {
        self.create(vm, true);
        self.apply(Kind::PlaceVm(PlaceVm {
            vm: vm.into(),
            host: host.into(),
            expected_epoch: 0,
        }));
    }

    fn report_running(&mut self, vm: &str, host: &str, epoch: u64) {
        self.apply(Kind::ReportVm(ReportVmRequest {
            host: host.into(),
            vm: vm.into(),
            epoch,
            state: VmState::Running.into(),
            ..ReportVmRequest::default()
        }));
    }

    fn label(&mut self, host: &str, label: &str) {
        self.apply(Kind::SetHostLabels(SetHostLabelsRequest {
            name: host.into(),
            set: vec![label.into()],
            ..SetHostLabelsRequest::default()
        }));
    }

    fn cordon(&mut self, host: &str) {
        self.apply(Kind::CordonHost(CordonHostRequest {
            name: host.into(),
            ..CordonHostRequest::default()
        }));
    }

    fn lose(&mut self, host: &str) {
        self.apply(Kind::HostDown(HostDown { host: host.into() }));
    }

    /// Makes the controller on `machine` unreachable.
    fn lose_controller(&mut self, name: &str, machine: &str) {
        self.sources.controllers.push(Controller {
            name: name.into(),
            silent_machine: Some(machine.into()),
            ..Controller::default()
        });
    }

    /// Lets Ceph report a missing copy, and that osd.N is down on the Nth of `hosts`.
    fn lose_disks(&mut self, hosts: &[&str]) {
        let problem = |code: &str| CephProblem {
            code: code.into(),
            severity: CephHealth::Warning.into(),
            ..CephProblem::default()
        };
        let daemon = |(host, number): (&&str, u32)| CephDaemonStatus {
            daemon: Some(CephDaemon {
                kind: CephDaemonKind::Osd.into(),
                host: (*host).to_owned(),
                osd: Some(number),
                ..CephDaemon::default()
            }),
            problem: Some(problem("disk_down")),
            ..CephDaemonStatus::default()
        };
        self.sources.ceph.clusters = vec![CephClusterStatus {
            fsid: "f1".into(),
            managed: true,
            health: CephHealth::Warning.into(),
            problems: vec![problem("disk_down"), problem("copies_missing")],
            daemons: hosts.iter().zip(0..).map(daemon).collect(),
            ..CephClusterStatus::default()
        }];
    }

    fn list(&mut self) -> Arc<ProblemList> {
        self.tracker.pass(&self.state, &self.sources, self.now)
    }

    fn problem(&mut self, kind: &str, subject: &str) -> Problem {
        let list = self.list();
        let mut problems = list.problems.iter();
        let found = problems.find(|problem| problem.kind == kind && problem.subject == subject);
        found
            .unwrap_or_else(|| panic!("no {kind} {subject} in {list:#?}"))
            .clone()
    }

    /// The kind and subject of each problem that is not planned.
    fn unplanned(&mut self) -> Vec<String> {
        let list = self.list();
        let unplanned = list.problems.iter().filter(|problem| !problem.planned);
        unplanned
            .map(|problem| format!("{} {}", problem.kind, problem.subject))
            .collect()
    }
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.create("stopped", false);
    assert_eq!(leader.list().problems, []);
}

#[test]
fn a_dead_host_explains_its_vms_controller_and_disks() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.lose("host1");
    let lost_ms = leader.sources.now_ms;
    leader.sources.now_ms += 5_000;
    leader.lose_controller("c1", "host1");
    leader.lose_disks(&["host1"]);
    let host = leader.problem("host_down", "host/host1");
    assert_eq!(
        (host.title.as_str(), host.severity(), host.since_ms),
        ("Host host1 is down", Severity::Critical, lost_ms)
    );
    assert_eq!(host.runbook, "docs/runbooks/alerts.md#droverhostdown");
    for (kind, subject) in [
        ("vm_unknown", "vm/web"),
        ("controller_unreachable", "controller/c1"),
        ("ceph_disk_down", "osd/0"),
        ("ceph_degraded", "ceph/f1/copies_missing"),
    ] {
        let effect = leader.problem(kind, subject);
        assert_eq!(
            (effect.caused_by.as_str(), effect.planned),
            ("host_down host/host1", false),
            "{kind}"
        );
    }
}

#[test]
fn a_vm_that_was_shutting_down_is_not_missed_with_its_host() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.report_running("web", "host1", 1);
    leader.apply(Kind::ShutdownVm(v1::ShutdownVm {
        name: "web".into(),
        force_after_ms: 0,
    }));
    leader.lose("host1");
    assert_eq!(leader.state.lost_vms().count(), 1);
    assert_eq!(leader.unplanned(), ["host_down host/host1"]);
}

#[test]
fn a_vm_without_a_failover_host_keeps_its_start_time_after_an_election() {
    let mut leader = Leader::new();
    let spec = Some(VmSpec {
        restart: RestartPolicy::OnFailure.into(),
        host: "host1".into(),
        ..vm_spec("web", 64)
    });
    leader.apply(Kind::CreateVm(CreateVm { spec, start: true }));
    let since_ms = leader.problem("no_failover_host", "cluster").since_ms;
    leader.sources.now_ms += 60_000;
    leader.tracker = Tracker::default();
    assert_eq!(leader.problem("no_failover_host", "cluster").since_ms, since_ms);
}

#[test]
fn a_paused_maintenance_run_shows_its_output_and_remedy() {
    let mut leader = Leader::new();
    leader.apply(Kind::StartMaintenance(v1::StartMaintenance::default()));
    leader.apply(Kind::AdvanceMaintenance(v1::AdvanceMaintenance {
        run: 1,
        revision: 1,
        host: "host1".into(),
        enter: v1::MaintenanceStep::Downloading.into(),
        ..v1::AdvanceMaintenance::default()
    }));
    assert_eq!(leader.list().problems, []);
    let order = drover_state::desired(&leader.state, "host1")
        .update_order
        .unwrap();
    leader.apply(Kind::ReportUpdates(v1::ReportUpdatesRequest {
        host: "host1".into(),
        boot_id: order.boot_id,
        updates: None,
        result: Some(v1::UpdateResult {
            order: order.id,
            failed: true,
            output: "Reading package lists\nE: no space left".into(),
        }),
    }));
    let problem = leader.problem("maintenance_paused", "cluster");
    assert_eq!(problem.title, "Maintenance run 1 is paused");
    assert!(problem.detail.starts_with("host1: "), "{problem:?}");
    assert!(
        problem
            .detail
            .ends_with("last output: Reading package lists | E: no space left"),
        "{problem:?}"
    );
    assert!(problem.remedy.contains("`ctl maintenance resume`"), "{problem:?}");
}

#[test]
fn a_warnings_detail_does_not_repeat_its_title() {
    let mut leader = Leader::new();
    leader.sources.availability.warnings = vec![AvailabilityWarning {
        code: "failover_at_risk".into(),
        message: "one more failure would prevent failover: a majority depends on c1".into(),
        ..AvailabilityWarning::default()
    }];
    let detail = leader.problem("failover_at_risk", "cluster").detail;
    assert_eq!(detail, "a majority depends on c1");
}

#[test]
fn maintenance_does_not_hide_a_second_failure() {
    let mut leader = Leader::new();
    leader.cordon("host1");
    leader.lose("host1");
    leader.lose_controller("c1", "host1");
    leader.lose_disks(&["host1"]);
    leader.sources.availability.warnings = vec![AvailabilityWarning {
        code: "failover_at_risk".into(),
        ..AvailabilityWarning::default()
    }];
    assert_eq!((leader.list().problems.len(), leader.unplanned().len()), (5, 0));

    leader.lose_disks(&["host1", "host2"]);
    assert_eq!(
        leader.unplanned(),
        ["ceph_disk_down osd/1", "ceph_degraded ceph/f1/copies_missing"]
    );

    leader.lose("host2");
    assert_eq!(leader.unplanned()[0], "host_down host/host2");
    assert_eq!(
        leader
            .problem("ceph_degraded", "ceph/f1/copies_missing")
            .caused_by,
        "host_down host/host2"
    );
}

#[test]
fn a_cordoned_host_that_dies_with_guests_stays_unplanned_after_their_failover() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.cordon("host1");
    leader.lose("host1");
    leader.apply(Kind::FailOverVm(FailOverVm {
        vm: "web".into(),
        expected_epoch: 1,
        host: "host2".into(),
        reason: None,
    }));
    assert!(!leader.state.has_runs("host1"));
    assert!(!leader.problem("host_down", "host/host1").planned);
}

#[test]
fn a_cordon_does_not_explain_earlier_problems() {
    let mut leader = Leader::new();
    leader.lose("host2");
    leader.lose_disks(&["host1"]);
    leader.list();
    leader.cordon("host1");
    leader.cordon("host2");
    leader.lose("host1");
    assert_eq!(
        leader.unplanned(),
        [
            "host_down host/host2",
            "ceph_disk_down osd/0",
            "ceph_degraded ceph/f1/copies_missing"
        ]
    );
}

#[test]
fn a_problem_that_outlasts_its_maintenance_begins_anew() {
    let mut leader = Leader::new();
    leader.cordon("host1");
    leader.lose("host1");
    leader.lose_disks(&["host1"]);
    assert!(leader.problem("ceph_disk_down", "osd/0").planned);
    leader.apply(Kind::HostUp(HostUp {
        host: "host1".into(),
        ..HostUp::default()
    }));
    let back_ms = leader.sources.now_ms;
    for _ in 0..2 {
        let disk = leader.problem("ceph_disk_down", "osd/0");
        assert_eq!((disk.planned, disk.since_ms), (false, back_ms));
        leader.sources.now_ms += 1_000;
    }
}

#[test]
fn a_lost_rack_explains_its_hosts() {
    let mut leader = Leader::new();
    for (host, rack) in [("host1", "rack=a"), ("host2", "rack=a"), ("host3", "rack=b")] {
        leader.label(host, rack);
    }
    leader.lose("host1");
    leader.lose("host3");
    assert_eq!(
        leader.unplanned(),
        ["host_down host/host1", "host_down host/host3"]
    );
    leader.lose("host2");
    assert_eq!(leader.problem("domain_lost", "rack/a").detail, "host1, host2");
    let causes = ["host1", "host2", "host3"]
        .map(|host| leader.problem("host_down", &format!("host/{host}")).caused_by);
    assert_eq!(causes, ["domain_lost rack/a", "domain_lost rack/a", ""]);
}

#[test]
fn a_cluster_shutdown_explains_only_later_losses() {
    let mut leader = Leader::new();
    leader.lose("host1");
    leader.apply(Kind::ShutdownCluster(ShutdownClusterRequest::default()));
    leader.lose("host2");
    leader.lose_controller("c1", "c1");
    leader.sources.isolated_controller = Some("c2".into());
    assert!(leader.problem("no_quorum", "cluster").planned);
    assert_eq!(leader.unplanned(), ["host_down host/host1"]);
}

#[test]
fn a_failed_vm_is_listed_with_its_reason() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.apply(Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: "web".into(),
        epoch: 1,
        state: VmState::Failed.into(),
        reason: Some(Reason {
            code: "vmm_died".into(),
            message: "it has exited".into(),
            details: Vec::new(),
        }),
        ..ReportVmRequest::default()
    }));
    let failed = leader.problem("vm_failed", "vm/web");
    assert!(failed.detail.contains("it has exited"), "{failed:?}");
    assert_eq!(failed.since_ms, leader.sources.now_ms);
}

#[test]
fn a_vm_that_keeps_failing_stays_listed_until_a_run_has_lasted() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    let mut since_ms = 0;
    for epoch in 1..=u64::from(CRASH_LOOP_RESTARTS) {
        leader.report_running("web", "host1", epoch);
        assert_eq!(leader.list().problems, []);
        leader.apply(Kind::ReportVm(ReportVmRequest {
            host: "host1".into(),
            vm: "web".into(),
            epoch,
            state: VmState::Failed.into(),
            reason: Some(Reason {
                code: "vmm_died".into(),
                message: "it has exited".into(),
                details: Vec::new(),
            }),
            ..ReportVmRequest::default()
        }));
        since_ms = leader.problem("vm_failed", "vm/web").since_ms;
        leader.apply(Kind::VmPending(VmPending {
            vm: "web".into(),
            reason: None,
        }));
        leader.apply(Kind::PlaceVm(PlaceVm {
            vm: "web".into(),
            host: "host1".into(),
            expected_epoch: epoch,
        }));
    }
    assert_eq!(leader.problem("vm_failed", "vm/web").since_ms, since_ms);
    leader.report_running("web", "host1", u64::from(CRASH_LOOP_RESTARTS) + 1);
    leader.sources.now_ms += HEALTHY_MS;
    assert_eq!(leader.list().problems, []);
}

#[test]
fn a_connection_table_is_listed_above_80_percent() {
    let mut leader = Leader::new();
    let tables = [("host1", 800, 1_000), ("host2", 801, 1_000), ("host3", 5, 0)];
    leader.sources.connection_tables = tables
        .map(|(host, entries, entries_max)| (host.to_owned(), ConnectionTable { entries, entries_max }))
        .into();
    assert_eq!(leader.unplanned(), ["connection_table_nearly_full host/host2"]);
}

#[test]
fn a_controllers_disk_is_listed_if_both_its_share_and_its_amount_of_free_space_are_low() {
    for (size_mib, free_mib, expected) in [
        (1_000_u64, 101_u64, None),
        (1_000, 99, Some(Severity::Warning)),
        (1_000, 29, Some(Severity::Critical)),
        (1_000_000, 4_096, None),
        (1_000_000, 4_095, Some(Severity::Warning)),
        (1_000_000, 1_023, Some(Severity::Critical)),
    ] {
        let mut leader = Leader::new();
        leader.sources.controllers.push(Controller {
            name: "c2".into(),
            disk_space: Some(DiskSpace {
                size_bytes: size_mib << 20,
                free_bytes: free_mib << 20,
            }),
            ..Controller::default()
        });
        let severity = leader.list().problems.first().map(Problem::severity);
        assert_eq!(severity, expected, "{free_mib} of {size_mib} MiB");
    }
}

#[test]
fn the_silence_of_a_rack_covers_the_vms_of_its_hosts() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    for host in ["host1", "host2"] {
        leader.label(host, "rack=a");
        leader.lose(host);
    }
    leader.apply(Kind::SetSilence(v1::SetSilenceRequest {
        subject: "rack/a".into(),
        duration_ms: 60_000,
        ..v1::SetSilenceRequest::default()
    }));
    let until_ms = leader.sources.now_ms + 60_000;
    assert_eq!(leader.problem("vm_unknown", "vm/web").silenced_until_ms, until_ms);
}

#[test]
fn a_vm_is_listed_if_no_host_can_enforce_its_policy() {
    let mut leader = Leader::new();
    leader.apply(Kind::RegisterHost(v1::HostSpec {
        networks: vec!["lan".into()],
        networking: "ok".into(),
        ..leader.state.host("host1").unwrap().spec.clone().unwrap()
    }));
    let network = Some(v1::Network {
        name: "lan".into(),
        ..v1::Network::default()
    });
    leader.apply(Kind::CreateNetwork(v1::CreateNetwork { network }));
    let spec = Some(VmSpec {
        labels: vec!["tier=db".into()],
        nics: vec![v1::VmNic {
            network: "lan".into(),
            ..v1::VmNic::default()
        }],
        ..vm_spec("db", 64)
    });
    leader.apply(Kind::CreateVm(CreateVm { spec, start: false }));
    let policy = Some(v1::FirewallPolicy {
        name: "db".into(),
        vms: "tier=db".into(),
        inbound: Some(v1::FirewallRules::default()),
        ..v1::FirewallPolicy::default()
    });
    let request_id = String::new();
    leader.apply(Kind::CreateFirewallPolicy(v1::CreateFirewallPolicyRequest {
        request_id,
        policy,
    }));
    assert_eq!(
        leader.problem("firewall_unavailable", "vm/db").detail,
        "no host can enforce firewall policies: its agent is too old"
    );
}

#[test]
fn a_pool_is_listed_once_for_all_hosts() {
    let mut leader = Leader::new();
    let report = |host: &str, free_bytes: u64, problem: &str| {
        let status = PoolStatus {
            name: "nfs".into(),
            size_bytes: 1_000,
            free_bytes,
            problem: problem.into(),
            ..PoolStatus::default()
        };
        (host.to_owned(), vec![status])
    };
    for (free_bytes, expected) in [
        (100, None),
        (99, Some(Severity::Warning)),
        (29, Some(Severity::Critical)),
    ] {
        leader.sources.pools = vec![report("host1", free_bytes, ""), report("host2", 500, "")];
        let severities: Vec<Severity> = leader.list().problems.iter().map(Problem::severity).collect();
        assert_eq!(severities, Vec::from_iter(expected));
    }
    leader.sources.pools = vec![
        report("host1", 0, "not mounted"),
        report("host2", 0, "not mounted"),
    ];
    assert_eq!(
        leader.problem("pool_unusable", "pool/nfs").title,
        "Pool nfs is unusable on host1, host2"
    );
}

#[test]
fn certificates_are_listed_sixty_days_before_they_expire() {
    let mut leader = Leader::new();
    let now_s = leader.sources.now_ms / 1_000;
    for (days, expected) in [
        (60, None),
        (59, Some(Severity::Warning)),
        (6, Some(Severity::Critical)),
    ] {
        leader.sources.ca_until_s = now_s + days * DAY_S;
        assert_eq!(leader.list().problems.first().map(Problem::severity), expected);
    }
    assert_eq!(
        leader.problem("certificate_ends", "cluster").title,
        "The certificate of the CA expires in 6 days"
    );
}

#[test]
fn only_host_features_that_need_action_are_listed() {
    for (sandbox, exports, expected) in [
        (
            "without Landlock's scope (needs Linux 6.12)",
            "switched off on this host",
            None,
        ),
        ("without Landlock (off)", "ok", Some("lsm=")),
        (
            "without Landlock's scope (old), control groups (none)",
            "",
            Some("no control groups"),
        ),
        ("ok", "no module", Some("NBD exports: no module")),
    ] {
        let mut leader = Leader::new();
        let mut spec = leader.state.host("host1").unwrap().spec.clone().unwrap();
        (spec.sandbox, spec.exports) = (sandbox.into(), exports.into());
        leader.apply(Kind::RegisterHost(spec));
        match expected {
            Some(words) => assert!(
                leader
                    .problem("host_feature", "host/host1")
                    .detail
                    .contains(words)
            ),
            None => assert_eq!(leader.list().problems, []),
        }
    }
}

#[test]
fn absence_means_nothing_until_the_sources_have_reported() {
    let mut leader = Leader::new();
    let known = |leader: &mut Leader| {
        let list = leader.list();
        ["host_down", "pool_unusable", "ceph_disk_down"].map(|kind| list.is_known(kind, "any"))
    };
    leader.sources.ceph.clusters = vec![CephClusterStatus {
        managed: true,
        ..CephClusterStatus::default()
    }];
    assert_eq!(known(&mut leader), [true, false, false]);
    leader.now += WARM_UP;
    assert_eq!(known(&mut leader), [true, true, false]);
    leader.lose_disks(&[]);
    assert_eq!(known(&mut leader), [true, true, true]);
}

#[test]
fn a_pass_without_a_new_entry_reads_no_healthy_vm() {
    let mut leader = Leader::new();
    let rows_of_second_pass = |leader: &mut Leader| {
        leader.list();
        let before = rows_visited();
        leader.list();
        rows_visited() - before
    };
    leader.create("first", false);
    let few = rows_of_second_pass(&mut leader);
    for number in 0..50 {
        leader.create(&format!("vm{number}"), false);
    }
    assert_eq!(rows_of_second_pass(&mut leader), few);
}

#[test]
fn the_list_is_bounded_without_hiding_other_kinds() {
    let mut leader = Leader::new();
    leader.lose_disks(&vec!["host1"; PER_KIND_MAX + 5]);
    let list = leader.list();
    assert_eq!((list.problems.len(), list.omitted), (PER_KIND_MAX + 1, 5));
    assert!(!list.is_known("ceph_disk_down", "osd/0"));
    assert!(
        leader.tracker.recent(leader.now).is_some(),
        "a long list is not made again at once"
    );
}
