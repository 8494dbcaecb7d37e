//! Tests balancing with measured CPU use. Each host has 2 CPUs and 1 GiB.

use std::collections::BTreeSet;

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BalanceMove, CordonHostRequest, CreateVm, RaiseFeatureLevel, UncordonHostRequest, VmSpec,
};
use drover_state::balance::{self, CpuUse, CpuUses};
use drover_state::host_of;
use drover_state::levels::CORDONED_SOURCES;
use drover_state::limits::MIGRATIONS_ENDED_MAX;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::common::*;

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const HOUR_MS: u64 = 3_600_000;

/// A cluster with vm0, vm1 and so on. Each entry is the VM's host index and its memory in MiB.
fn cluster(vms: &[(usize, u64)]) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: CORDONED_SOURCES,
    }));
    for (number, &(host, memory_mib)) in vms.iter().enumerate() {
        let name = format!("vm{number}");
        let spec = Some(VmSpec {
            memory_mib,
            ..vm_spec(&name)
        });
        c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
        c.run(&name, HOSTS[host]);
    }
    c
}

/// The CPU measurements for VMs with these constant demands.
fn measure(c: &Cluster, demands: &[u64]) -> CpuUses {
    let steady = |cpus: u32, demand: u64| CpuUse {
        cpus,
        sustained_demand: demand,
        sustained_wait: demand.saturating_sub(u64::from(cpus) * 1_000),
        peak_demand: demand,
    };
    let vms = || {
        demands
            .iter()
            .enumerate()
            .map(|(number, demand)| (format!("vm{number}"), *demand))
    };
    let on = |host| {
        vms()
            .filter(|(vm, _)| host_of(c.vm(vm)) == host)
            .map(|(_, demand)| demand)
            .sum()
    };
    CpuUses {
        hosts: HOSTS.map(|host| (host.to_owned(), steady(2, on(host)))).into(),
        vms: vms().map(|(vm, demand)| (vm, steady(1, demand))).collect(),
    }
}

fn moves(c: &Cluster, cpu: CpuUses) -> Vec<BalanceMove> {
    balance::plan(&c.state, cpu, c.now_ms).moves
}

fn migrate(c: &mut Cluster, vm: &str, to: &str) {
    let id = c.copying(vm, to);
    c.ok(commit(&id, to, vm, c.epoch(vm) + 1));
    c.ok(finish(&id, 1_000));
}

#[test]
fn contention_moves_the_busiest_vm_to_the_least_busy_host() {
    let mut c = cluster(&[(0, 16), (0, 16), (0, 16), (1, 16)]);
    let cpu = measure(&c, &[800, 1_000, 800, 200]);
    let expected = BalanceMove {
        vm: "vm1".into(),
        from: "host1".into(),
        to: "host3".into(),
        reason: "host1 has had 30 % CPU wait for 5 minutes; CPU demand is 130 % there and 0 % on host3; afterwards 80 % and 50 %".into(),
    };
    assert_eq!(moves(&c, cpu.clone()), [expected]);
    c.copying("vm1", "host3");
    assert_eq!(moves(&c, cpu), [], "the running migration is enough");
}

#[test]
fn contention_moves_nothing_to_a_busy_or_unmeasured_host() {
    let c = cluster(&[(0, 16), (0, 16), (0, 16), (1, 16)]);
    let mut cpu = measure(&c, &[1_000, 1_000, 1_000, 500]);
    cpu.hosts.remove("host3");
    assert_eq!(moves(&c, cpu), []);
}

#[test]
fn memory_balancing_skips_hosts_with_busy_cpus() {
    let c = cluster(&[(0, 256), (0, 256), (1, 16), (2, 16)]);
    assert_eq!(moves(&c, CpuUses::default()).len(), 1);
    assert_eq!(moves(&c, measure(&c, &[500, 500, 1_000, 1_000])), []);
}

#[test]
fn balancing_returns_a_vm_only_to_a_host_it_was_forced_to_leave() {
    for is_cordoned in [false, true] {
        let mut c = cluster(&[(0, 256), (0, 256), (2, 500)]);
        if is_cordoned {
            c.ok(Kind::CordonHost(CordonHostRequest {
                name: "host1".into(),
                ..Default::default()
            }));
        }
        migrate(&mut c, "vm0", "host2");
        migrate(&mut c, "vm1", "host2");
        c.ok(Kind::UncordonHost(UncordonHostRequest {
            name: "host1".into(),
            ..Default::default()
        }));
        c.now_ms += HOUR_MS;
        assert_eq!(moves(&c, CpuUses::default()).len(), usize::from(is_cordoned));
    }
}

#[test]
fn full_migration_history_does_not_let_balancing_move_a_vm_back() {
    let mut c = cluster(&[(0, 256), (0, 256), (2, 500)]);
    migrate(&mut c, "vm0", "host2");
    migrate(&mut c, "vm1", "host2");
    for _ in 0..MIGRATIONS_ENDED_MAX + 5 {
        let id = c.copying("vm0", "host3");
        c.ok(abort(&id, "host3", Code::LinkLost));
    }
    assert_eq!(c.state.migrations().count(), MIGRATIONS_ENDED_MAX + 3);
    c.now_ms += HOUR_MS;
    assert_eq!(moves(&c, CpuUses::default()), []);
    c.now_ms += 7 * 24 * HOUR_MS;
    assert_eq!(moves(&c, CpuUses::default()).len(), 1);
}

#[test]
fn recent_moves_do_not_evict_aborted_migrations_from_the_history() {
    let mut c = cluster(&[(0, 16)]);
    for turn in 1..=MIGRATIONS_ENDED_MAX {
        migrate(&mut c, "vm0", HOSTS[turn % 2]);
    }
    let aborted = [(); 3].map(|()| {
        let id = c.copying("vm0", "host3");
        c.ok(abort(&id, "host3", Code::LinkLost));
        id
    });
    assert!(aborted.iter().all(|id| c.state.migration(id).is_some()));
}

#[test]
fn balancing_skips_a_vm_for_a_day_after_it_failed_to_converge() {
    let mut c = cluster(&[(0, 16); 3]);
    let cpu = measure(&c, &[800, 1_000, 900]);
    let id = c.copying("vm1", "host2");
    c.ok(abort(&id, "host2", Code::NoConvergence));
    for (hours, vm) in [(23, "vm2"), (1, "vm1")] {
        c.now_ms += hours * HOUR_MS;
        assert_eq!(moves(&c, cpu.clone())[0].vm, vm);
    }
}

#[test]
fn balancing_relieves_a_host_with_a_restricted_cpu_set() {
    let c = cluster(&[(0, 16); 3]);
    let mut cpu = measure(&c, &[1_000; 3]);
    cpu.hosts.get_mut("host1").unwrap().cpus = 8;
    assert_eq!(moves(&c, cpu).len(), 1);
}

fn vms() -> impl Strategy<Value = [(usize, u64); 7]> {
    prop::array::uniform7((prop_oneof![Just(0), 0..3_usize], 16..146_u64))
}

fn demands() -> impl Strategy<Value = [u64; 7]> {
    prop::array::uniform7(prop_oneof![Just(0), Just(1_000), 0..1_000_u64])
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    /// A round without demands simulates a new leader, which has no measurements yet.
    #[test]
    fn balancing_never_moves_a_vm_back_under_changing_load(
        vms in vms(),
        rounds in prop::collection::vec((prop::option::weighted(0.9, demands()), 0..8 * HOUR_MS), 20),
    ) {
        let (mut c, mut left) = (cluster(&vms), BTreeSet::new());
        for (demands, pause_ms) in rounds {
            c.now_ms += pause_ms;
            let cpu = demands.map(|demands| measure(&c, &demands)).unwrap_or_default();
            for BalanceMove { vm, from, to, reason } in moves(&c, cpu) {
                migrate(&mut c, &vm, &to);
                prop_assert!(!left.contains(&(vm.clone(), to)), "{vm} returns: {reason}");
                left.insert((vm, from));
            }
        }
    }

    #[test]
    fn balancing_converges_under_steady_load_without_cooldowns(vms in vms(), demands in demands()) {
        let mut c = cluster(&vms);
        for _ in 0..10 {
            for planned in moves(&c, measure(&c, &demands)) {
                migrate(&mut c, &planned.vm, &planned.to);
                prop_assert_eq!(measure(&c, &demands).hosts[&planned.to].sustained_wait, 0);
            }
            c.now_ms += 1_000 * HOUR_MS;
        }
        prop_assert_eq!(moves(&c, measure(&c, &demands)), []);
    }
}
