//! Tests evacuation from hosts that lose a pool or a guest uplink, covering both the planner and its commands.

use std::collections::BTreeMap;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, CordonHostRequest, CreateVm, EvacuateVm, HostSpec, MigrationPhase, PlacementRule,
    PlacementRuleKind, PoolStatus, RaiseFeatureLevel, ReportVmRequest, RestartPolicy, VmDevice, VmDevices,
    VmDisk, VmNic, VmPriority, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::evacuation::Planner;
use drover_state::levels::{EVACUATIONS, POOL_STALLS};
use drover_state::limits::BOOT_WAIT_MS;
use drover_state::placement::{Purpose, select_host};
use drover_state::start_queue::{Situation, Stalls, plan_with_stalls};
use drover_state::{host_of, rows_visited};

use crate::common::*;
use crate::operations::conflict_samples::message;

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Uplink,
    PoolUnmounted,
    PoolHangs,
    PoolFull,
    CephStalls,
}

struct World {
    c: Cluster,
    planner: Planner,
    pools: BTreeMap<String, PoolStatus>,
    now_ms: u64,
    /// The error code with which every migration is aborted; `None` if migrations succeed.
    abort_with: Option<Code>,
}

impl World {
    fn at(level: u32) -> Self {
        let mut world = Self {
            c: Cluster::new(),
            planner: Planner::default(),
            pools: BTreeMap::new(),
            now_ms: 0,
            abort_with: None,
        };
        world.c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        world.c.ok(create_network("lan", 0, ""));
        world.set(&HOSTS, Fault::None);
        world
    }

    fn with_vm1(change: impl FnOnce(&mut VmSpec)) -> Self {
        let mut world = Self::at(EVACUATIONS);
        world.add("vm1", change);
        world
    }

    /// A world in which vm1 cannot migrate and `fault` has just begun on host1.
    fn stuck(fault: Fault, change: impl FnOnce(&mut VmSpec)) -> Self {
        let mut world = Self::with_vm1(change);
        world.abort_with = Some(Code::Stalled);
        world.set(&["host1"], fault);
        world
    }

    /// Runs a highly available VM with a disk and a NIC on host1.
    fn add(&mut self, name: &str, change: impl FnOnce(&mut VmSpec)) {
        self.c.ok(create_volume(name, "default", 1 << 20));
        let mut spec = VmSpec {
            disks: vec![VmDisk {
                volume: name.into(),
                ..VmDisk::default()
            }],
            nics: vec![VmNic {
                network: "lan".into(),
                ..VmNic::default()
            }],
            restart: RestartPolicy::OnFailure.into(),
            ..vm_spec(name)
        };
        change(&mut spec);
        self.c.ok(Kind::CreateVm(CreateVm {
            spec: Some(spec),
            start: true,
        }));
        self.c.run(name, "host1");
    }

    fn set(&mut self, hosts: &[&str], fault: Fault) {
        for &host in hosts {
            let mut spec = HostSpec {
                installation: host.into(),
                ..host_spec(host)
            };
            let mut pool = PoolStatus {
                name: "default".into(),
                size_bytes: 1 << 30,
                free_bytes: u64::from(fault != Fault::PoolFull) << 30,
                unresponsive: fault == Fault::PoolHangs,
                ..PoolStatus::default()
            };
            match fault {
                Fault::Uplink => (spec.networks, spec.networking) = (Vec::new(), "lan: no cable".into()),
                Fault::PoolUnmounted | Fault::PoolHangs => {
                    (spec.pools, pool.problem) = (Vec::new(), "gone".into())
                }
                Fault::CephStalls => (pool.stalled, pool.problem) = (true, "silent".into()),
                Fault::None | Fault::PoolFull => {}
            }
            self.c.ok(Kind::RegisterHost(spec));
            self.pools.insert(host.into(), pool);
        }
    }

    fn plan(&mut self) -> Vec<Kind> {
        let pools = |host: &str| self.pools.get(host).map(|pool| vec![pool.clone()]);
        self.planner.plan(&self.c.state, self.now_ms, pools)
    }

    /// Runs the evacuation planner once per simulated second, and asserts that its commands are accepted.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            let migrations: Vec<_> = self
                .plan()
                .into_iter()
                .filter_map(|kind| self.c.ok(kind).migration)
                .collect();
            for migration in migrations {
                let id = &migration.id;
                if let Some(code) = self.abort_with {
                    self.c.ok(abort(id, "", code));
                    continue;
                }
                self.c.ok(advance(id, MigrationPhase::Preparing, ""));
                self.c.ok(advance(id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
                self.c
                    .ok(commit(id, &migration.to, &migration.vm, migration.epoch));
                self.c.ok(finish(id, 1));
            }
            self.now_ms += 1_000;
        }
    }

    fn report_disk_problem(&mut self) {
        let disk = VmDevice {
            slot: 1,
            volume: "vm1".into(),
            reason: Some(ApiError::new(Code::DiskUnusable, "the guest waits").into()),
            ..VmDevice::default()
        };
        self.c.ok(Kind::ReportVm(ReportVmRequest {
            host: "host1".into(),
            vm: "vm1".into(),
            epoch: 1,
            state: VmState::Running.into(),
            devices: Some(VmDevices {
                devices: vec![disk],
                ..VmDevices::default()
            }),
            ..ReportVmRequest::default()
        }));
    }

    fn cordon(&mut self, host: &str) {
        self.c.ok(Kind::CordonHost(CordonHostRequest {
            name: host.into(),
            ..CordonHostRequest::default()
        }));
    }

    fn run_of(&self, vm: &str) -> (&str, VmState) {
        (host_of(self.c.vm(vm)), self.c.vm(vm).state())
    }

    fn outage(&self) -> String {
        self.c
            .state
            .host("host1")
            .unwrap()
            .outage
            .clone()
            .unwrap_or_default()
            .message
    }

    fn events(&self, kind: &str) -> usize {
        self.c
            .state
            .events_after(0, usize::MAX)
            .filter(|event| event.kind == kind)
            .count()
    }

    #[track_caller]
    fn assert_stays_for(&mut self, seconds: u64) {
        self.pass(seconds);
        assert_eq!(self.run_of("vm1"), ("host1", VmState::Running));
    }

    #[track_caller]
    fn assert_restarts_after_a_minute(&mut self) {
        self.assert_stays_for(60);
        self.pass(1);
        assert_eq!(self.run_of("vm1"), ("host1", VmState::Stopping));
    }
}

fn unchanged(_: &mut VmSpec) {}

fn without_devices(spec: &mut VmSpec) {
    (spec.disks, spec.nics) = (Vec::new(), Vec::new());
}

fn in_group(spec: &mut VmSpec) {
    spec.rules.push(PlacementRule {
        kind: PlacementRuleKind::Affinity.into(),
        name: "group".into(),
        preferred: false,
    });
}

#[test]
fn outage_evacuates_only_affected_vms_after_ten_seconds() {
    for fault in [Fault::Uplink, Fault::PoolUnmounted, Fault::PoolHangs] {
        let mut world = World::with_vm1(|spec| spec.set_restart(RestartPolicy::Never));
        world.add("other", without_devices);
        world.set(&["host1"], fault);
        world.assert_stays_for(10);
        world.pass(2);
        assert_eq!(world.run_of("vm1"), ("host2", VmState::Running));
        world.pass(100);
        assert!(
            world.outage().contains("move to other hosts"),
            "{}",
            world.outage()
        );
        world.set(&["host1"], Fault::None);
        world.pass(100);
        assert_eq!(world.outage(), "");
        assert_eq!(
            ["host.outage", "host.outage_ended"].map(|kind| world.events(kind)),
            [1, 1]
        );
        assert_eq!(world.c.state.migrations().count(), 1);
    }
}

#[test]
fn short_outages_do_not_accumulate() {
    let mut world = World::with_vm1(unchanged);
    for (fault, seconds) in [(Fault::Uplink, 9), (Fault::None, 1)].repeat(10) {
        world.set(&["host1"], fault);
        world.assert_stays_for(seconds);
    }
    assert_eq!(world.events("host.outage"), 0);
}

#[test]
fn outage_on_most_hosts_is_reported_without_evacuation() {
    for fault in [Fault::Uplink, Fault::PoolHangs] {
        let mut world = World::with_vm1(unchanged);
        world.set(&["host1"], fault);
        world.pass(6);
        world.set(&["host2"], fault);
        world.assert_stays_for(300);
        assert!(world.outage().contains("no VM is moved"), "{}", world.outage());
        assert_eq!(world.events("host.outage"), 2);
    }
}

#[test]
fn outage_of_an_unshared_pool_is_reported_without_evacuation() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    for host in ["host2", "host3"] {
        world.c.ok(Kind::RegisterHost(HostSpec {
            pools: Vec::new(),
            ..host_spec(host)
        }));
    }
    world.assert_stays_for(300);
    assert!(world.outage().contains("no VM is moved"), "{}", world.outage());
}

#[test]
fn restart_timeout_begins_only_when_other_hosts_recover() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.set(&HOSTS, Fault::PoolHangs);
    world.pass(300);
    world.set(&HOSTS[1..], Fault::None);
    world.assert_restarts_after_a_minute();
}

#[test]
fn leader_change_restarts_evacuation_timer_but_keeps_outage_record() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.pass(50);
    world.planner = Planner::default();
    let heartbeats = std::mem::take(&mut world.pools);
    world.pass(2);
    world.pools = heartbeats;
    world.assert_restarts_after_a_minute();
    assert_eq!(
        ["host.outage", "vm.not_evacuated"].map(|kind| world.events(kind)),
        [1, 1]
    );
}

fn with_vm1_on_ceph() -> World {
    let mut world = World::at(EVACUATIONS);
    world.set(&HOSTS, Fault::PoolUnmounted);
    world
        .c
        .ok(crate::ceph::pools::add(|pool| pool.name = "default".into()));
    world.set(&HOSTS, Fault::None);
    world.add("vm1", unchanged);
    world
}

#[test]
fn a_stall_causes_no_outage_even_if_hosts_notice_it_at_different_times() {
    let mut world = with_vm1_on_ceph();
    world.report_disk_problem();
    for (stalled, seconds) in [(1, 25), (3, 600), (1, 25), (0, 25)] {
        world.set(&HOSTS[..stalled], Fault::CephStalls);
        world.set(&HOSTS[stalled..], Fault::None);
        world.assert_stays_for(seconds);
    }
    assert_eq!(world.events("host.outage"), 0);
}

#[test]
fn a_lone_stall_counts_towards_the_restart() {
    let mut world = with_vm1_on_ceph();
    world.abort_with = Some(Code::Stalled);
    world.report_disk_problem();
    world.set(&["host1"], Fault::CephStalls);
    world.assert_stays_for(30);
    world.set(&["host1"], Fault::PoolUnmounted);
    world.assert_stays_for(30);
    world.pass(1);
    assert_eq!(world.run_of("vm1"), ("host1", VmState::Stopping));
}

fn allow_stall_code(world: &mut World) {
    let raise = drover_proto::v1::RaiseFeatureLevel { level: POOL_STALLS };
    world.c.ok(Kind::RaiseFeatureLevel(raise));
}

/// The host on which the only waiting VM starts while these hosts are stalled, or the code with which it waits.
fn next_start(world: &World, stalled: &[&str]) -> Result<String, Code> {
    let state = &world.c.state;
    let stalls = Stalls::new(state, |host| {
        Some(vec![PoolStatus {
            stalled: stalled.contains(&host),
            ..world.pools[host].clone()
        }])
    });
    let situation = Situation {
        now_ms: world.c.now_ms + 60_000,
        is_responsive: &|host| state.host_is_up(host),
        problems: &BTreeMap::new(),
        starts_max: 1,
    };
    let mut plan = plan_with_stalls(state, &situation, &stalls);
    plan.starts
        .pop()
        .map(|(_, host)| host)
        .ok_or_else(|| plan.waiting[0].1.code)
}

#[test]
fn a_failover_waits_for_the_first_host_that_ceph_answers() {
    let mut world = with_vm1_on_ceph();
    world.c.ok(host_down("host1"));
    assert_eq!(next_start(&world, &HOSTS), Err(Code::PoolNotFound));
    allow_stall_code(&mut world);
    assert_eq!(next_start(&world, &HOSTS), Err(Code::PoolStalled));
    assert_eq!(next_start(&world, &["host2"]).unwrap(), "host3");
}

#[test]
fn after_a_power_cut_a_vm_waits_until_ceph_answers_all_hosts() {
    let mut world = with_vm1_on_ceph();
    allow_stall_code(&mut world);
    world.c.reboot_host("host1");
    // The leader proposes this for a VM that failed with its host.
    world.c.ok(Kind::VmPending(drover_proto::v1::VmPending {
        vm: "vm1".into(),
        reason: None,
    }));
    assert!(world.c.vm("vm1").ordered_start);
    assert_eq!(next_start(&world, &["host3"]), Err(Code::PoolStalled));
    assert_eq!(next_start(&world, &[]).unwrap(), "host1");
}

#[test]
fn a_vm_keeps_its_capacity_while_its_host_checks_the_ceph_pool() {
    let mut world = with_vm1_on_ceph();
    allow_stall_code(&mut world);
    let memory_mib = HOST_MEMORY_MIB / 2 + 1;
    world.c.ok(host_down("host2"));
    world.c.ok(host_down("host3"));
    world.c.ok(create_volume("data", "default", 1 << 20));
    for (name, priority, volume) in [
        ("low", VmPriority::Low, None),
        ("high", VmPriority::High, Some("data")),
    ] {
        let spec = VmSpec {
            memory_mib,
            priority: priority.into(),
            disks: Vec::from_iter(volume.map(|volume| message!(VmDisk, volume: volume))),
            ..vm_spec(name)
        };
        world
            .c
            .ok(Kind::CreateVm(message!(CreateVm, spec: spec, start: true)));
    }
    world.set(&["host1"], Fault::PoolUnmounted);
    let state = &world.c.state;
    let starts = |reported: &[PoolStatus], after_ms| {
        let situation = Situation {
            now_ms: state.host("host1").unwrap().changed_ms + after_ms,
            is_responsive: &|host| state.host_is_up(host),
            problems: &BTreeMap::new(),
            starts_max: 2,
        };
        let stalls = Stalls::new(state, |host| (host == "host1").then(|| reported.to_vec()));
        plan_with_stalls(state, &situation, &stalls).starts.len()
    };
    assert_eq!(starts(&[], 0), 0);
    assert_eq!(starts(&[], BOOT_WAIT_MS), 1, "the host never checks the pool");
    assert_eq!(
        starts(&[world.pools["host1"].clone()], 0),
        1,
        "the pool is broken"
    );
}

#[test]
fn a_vm_whose_vmm_cannot_reach_ceph_restarts_elsewhere() {
    let mut world = with_vm1_on_ceph();
    world.abort_with = Some(Code::Stalled);
    world.set(&["host1"], Fault::PoolUnmounted);
    world.pass(100);
    world.report_disk_problem();
    world.assert_restarts_after_a_minute();
    world.c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(world.c.refused(place("vm1", "host1", 1)), Code::PoolNotFound);
    world.c.run("vm1", "host2");
}

#[test]
fn failed_evacuation_does_not_restart_possibly_healthy_guest() {
    for fault in [Fault::Uplink, Fault::PoolUnmounted] {
        let mut world = World::stuck(fault, unchanged);
        world.report_disk_problem();
        world.assert_stays_for(600);
        let why = world.c.vm("vm1").reason.clone().unwrap().message;
        assert!(why.contains("cannot migrate: for the test"), "{why}");
        assert_eq!(world.events("vm.not_evacuated"), 1);
        let targets: Vec<_> = world
            .c
            .state
            .migrations()
            .map(|migration| &*migration.to)
            .collect();
        assert_eq!((targets.len(), &targets[..2]), (7, &HOSTS[1..]));
        world.set(&["host1"], Fault::None);
        world.pass(10);
        assert_eq!(world.c.vm("vm1").reason, None);
    }
}

#[test]
fn evacuation_does_not_restart_non_ha_pinned_or_read_only_vms() {
    let changes: [fn(&mut VmSpec); 3] = [
        |spec| spec.set_restart(RestartPolicy::Never),
        |spec| spec.host = "host1".into(),
        |spec| spec.disks[0].read_only = true,
    ];
    for change in changes {
        World::stuck(Fault::PoolHangs, change).assert_stays_for(300);
    }
}

#[test]
fn cancelled_migrations_cause_no_restart() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.abort_with = Some(Code::Cancelled);
    world.assert_stays_for(300);
}

#[test]
fn vm_migrates_when_capacity_becomes_available_later() {
    let mut world = World::with_vm1(unchanged);
    world.cordon("host2");
    world.cordon("host3");
    world.set(&["host1"], Fault::PoolHangs);
    world.assert_stays_for(103);
    world.set(&["host4"], Fault::None);
    world.pass(5);
    assert_eq!(world.run_of("vm1"), ("host4", VmState::Running));
}

#[test]
fn full_pool_is_not_an_outage() {
    let mut world = World::stuck(Fault::PoolFull, unchanged);
    world.report_disk_problem();
    world.assert_stays_for(300);
    assert_eq!(world.outage(), "");
}

#[test]
fn a_hanging_snapshot_does_not_prevent_the_restart() {
    let mut world = World::with_vm1(unchanged);
    world.c.ok(take("vm1", "first"));
    world.set(&["host1"], Fault::PoolHangs);
    world.assert_restarts_after_a_minute();
    assert_eq!(world.c.vm("vm1").snapshot, "");
}

#[test]
fn two_restarts_do_not_reserve_the_same_capacity() {
    let mut world = World::with_vm1(|spec| spec.memory_mib = 500);
    world.add("vm2", |spec| spec.memory_mib = 500);
    world.c.ok(create("filler"));
    world.c.run("filler", "host2");
    world.cordon("host3");
    world.abort_with = Some(Code::Stalled);
    world.set(&["host1"], Fault::PoolHangs);
    world.pass(90);
    assert_eq!(world.events("vm.evacuating"), 1);
}

#[test]
fn waiting_vm_of_higher_priority_keeps_its_reserved_capacity() {
    let mut world = World::with_vm1(unchanged);
    world.cordon("host3");
    let spec = VmSpec {
        memory_mib: 900,
        priority: VmPriority::High.into(),
        ..vm_spec("urgent")
    };
    world.c.ok(Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: true,
    }));
    world.set(&["host1"], Fault::PoolHangs);
    world.assert_stays_for(100);
    world.c.ok(stop("urgent"));
    world.pass(6);
    assert_eq!(world.run_of("vm1"), ("host2", VmState::Running));
}

#[test]
fn hung_vmm_is_abandoned_after_its_lease_expires() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.assert_restarts_after_a_minute();
    assert!(world.c.granted("host1").is_empty());
    world.pass(36);
    assert_eq!(world.run_of("vm1").1, VmState::Stopping);
    world.pass(1);
    world.c.run("vm1", "host2");
}

#[test]
fn vmm_with_a_lease_keeper_is_abandoned_only_after_being_killed() {
    use drover_proto::v1::{KeeperTerms, StateSnapshot, WitnessRef};
    use prost::Message;

    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.assert_restarts_after_a_minute();
    let mut snapshot = StateSnapshot::decode(world.c.state.encode().as_slice()).unwrap();
    snapshot.hosts[0].terms = vec![KeeperTerms {
        witnesses: vec![WitnessRef::default()],
        ..KeeperTerms::default()
    }];
    world.c.state = drover_state::State::decode(&snapshot.encode_to_vec()).unwrap();
    world.pass(100);
    assert_eq!(world.run_of("vm1"), ("host1", VmState::Stopping));
    let abandon = Kind::EvacuateVm(EvacuateVm {
        vm: "vm1".into(),
        expected_epoch: 1,
        pool: "default".into(),
        abandon: true,
    });
    assert_eq!(world.c.refused(abandon), Code::VmState);
    world.c.ok(Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: "vm1".into(),
        epoch: 1,
        killed: true,
        ..ReportVmRequest::default()
    }));
    world.pass(40);
    world.c.run("vm1", "host2");
    assert!(!world.c.vm("vm1").vmm_killed);
}

#[test]
fn vmm_that_needs_bmc_fencing_is_not_abandoned() {
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.c.ok(Kind::SetHostBmc(drover_proto::v1::SetHostBmcRequest {
        name: "host1".into(),
        url: "http://bmc1".into(),
        ..Default::default()
    }));
    world.assert_restarts_after_a_minute();
    world.pass(100);
    assert_eq!(world.run_of("vm1").1, VmState::Stopping);
}

#[test]
fn stale_evacuate_command_is_rejected() {
    let restart = |expected_epoch, abandon| {
        Kind::EvacuateVm(EvacuateVm {
            vm: "vm1".into(),
            expected_epoch,
            pool: "default".into(),
            abandon,
        })
    };
    let mut world = World::stuck(Fault::PoolHangs, unchanged);
    world.pass(20);
    assert_eq!(world.c.refused(restart(2, false)), Code::StaleEpoch);
    assert_eq!(world.c.refused(restart(1, true)), Code::VmState);
    let recovery = Kind::RegisterHost(host_spec("host1"));
    for change in [recovery, plan("vm1", "host2"), stop("vm1"), host_down("host1")] {
        let mut c = world.c.clone();
        c.ok(change);
        assert_eq!(c.refused(restart(1, false)), Code::VmState);
    }
    world.cordon("host2");
    world.cordon("host3");
    assert_eq!(world.c.refused(restart(1, false)), Code::NoHostFits);
}

#[test]
fn an_affinity_group_migrates_together() {
    let mut world = World::with_vm1(in_group);
    world.add("other", |spec| {
        in_group(spec);
        without_devices(spec);
    });
    world.set(&["host1"], Fault::Uplink);
    world.pass(14);
    assert_eq!(["vm1", "other"].map(|vm| world.run_of(vm).0), ["host2"; 2]);
}

#[test]
fn evacuation_restarts_affinity_group_on_another_host() {
    let mut world = World::with_vm1(in_group);
    world.add("vm2", in_group);
    world.abort_with = Some(Code::Stalled);
    world.set(&["host1"], Fault::PoolHangs);
    world.assert_restarts_after_a_minute();
    for vm in ["vm1", "vm2"] {
        world.c.ok(report("host1", vm, 1, VmState::Stopped));
        let host = select_host(
            &world.c.state,
            world.c.vm(vm).spec.as_ref().unwrap(),
            Purpose::Start,
        );
        assert_eq!(host.unwrap(), "host2");
        world.c.run(vm, "host2");
    }
}

#[test]
fn an_evacuation_may_throttle_its_guest() {
    let mut world = World::with_vm1(unchanged);
    world.set(&["host1"], Fault::Uplink);
    world.pass(15);
    let options = world.c.state.migration("m1").unwrap().options.unwrap();
    assert_eq!(
        (options.max_throttle_percent, options.allow_postcopy),
        (99, false)
    );
}

#[test]
fn other_migrations_count_towards_the_limit_of_a_host() {
    let mut world = World::with_vm1(unchanged);
    for vm in ["vm2", "vm3", "vm4"] {
        world.add(vm, unchanged);
    }
    world.c.copying("vm1", "host2");
    world.set(&["host1"], Fault::Uplink);
    world.pass(11);
    let planned = world.plan();
    assert!(
        matches!(&planned[..], [Kind::PlanMigration(plan)] if plan.vm == "vm2"),
        "{planned:?}"
    );
}

#[test]
fn evacuation_is_disabled_by_shutdown_grace_period_or_old_level() {
    let grace_period = Kind::BeginGracePeriod(BeginGracePeriod { lost: 2, hosts: 3 });
    let shutdown = Kind::ShutdownCluster(Default::default());
    for (level, change) in [
        (EVACUATIONS, shutdown),
        (EVACUATIONS, grace_period),
        (EVACUATIONS - 1, start("vm1")),
    ] {
        let mut world = World::at(level);
        world.add("vm1", unchanged);
        world.set(&["host1"], Fault::PoolHangs);
        world.c.ok(change);
        world.assert_stays_for(100);
        assert_eq!(world.outage(), "");
    }
}

#[test]
fn planner_cost_in_a_healthy_cluster_is_independent_of_vm_count() {
    let mut world = World::at(EVACUATIONS);
    let rows = ["vm1", "vm2", "vm3"].map(|vm| {
        world.add(vm, unchanged);
        let before = rows_visited();
        assert_eq!(world.plan(), []);
        rows_visited() - before
    });
    assert_eq!(rows, [rows[0]; 3]);
}
