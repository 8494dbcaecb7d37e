//! Tests VM placement: placement rules, the cluster's policy, and host changes.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    self, ChangeVmRequest, CordonHostRequest, CreateVm, DrainHostRequest, FailOverVm, HostDown,
    PlacementRule, PlacementRuleKind, Policy, PolicyChange, RemoveHostRequest, SetHostLabelsRequest,
    SetPolicyRequest, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::placement::explain;
use drover_state::{State, admission, balance, broken_rules, drain};

const TOGETHER: PlacementRuleKind = PlacementRuleKind::Affinity;
const APART: PlacementRuleKind = PlacementRuleKind::AntiAffinity;
const ON: PlacementRuleKind = PlacementRuleKind::HostLabel;

fn rule(kind: PlacementRuleKind, name: &str, preferred: bool) -> PlacementRule {
    PlacementRule {
        kind: kind.into(),
        name: name.into(),
        preferred,
    }
}

fn create_with(name: &str, rules: &[PlacementRule]) -> Kind {
    Kind::CreateVm(CreateVm {
        spec: Some(VmSpec {
            rules: rules.to_vec(),
            ..vm_spec(name)
        }),
        start: true,
    })
}

fn labels(host: &str, set: &[&str], remove: &[&str]) -> Kind {
    let owned = |list: &[&str]| list.iter().map(|label| (*label).to_owned()).collect();
    Kind::SetHostLabels(SetHostLabelsRequest {
        name: host.into(),
        set: owned(set),
        remove: owned(remove),
        ..SetHostLabelsRequest::default()
    })
}

fn change(vm: &str, change: impl FnOnce(&mut ChangeVmRequest)) -> Kind {
    let mut request = ChangeVmRequest {
        vm: vm.into(),
        ..ChangeVmRequest::default()
    };
    change(&mut request);
    Kind::ChangeVm(request)
}

fn remove_host(name: &str) -> Kind {
    Kind::RemoveHost(RemoveHostRequest {
        name: name.into(),
        ..RemoveHostRequest::default()
    })
}

fn policy(failures_to_tolerate: u32, enforce: bool) -> Kind {
    Kind::SetPolicy(SetPolicyRequest {
        policy: Some(Policy {
            failures_to_tolerate,
            enforce,
            balance: false,
        }),
        ..SetPolicyRequest::default()
    })
}

/// The host that placement would choose for the VM now.
fn best(c: &Cluster, vm: &str) -> Option<String> {
    let hosts = explain(&c.state, vm).unwrap().hosts;
    hosts.into_iter().find(|fit| fit.best).map(|fit| fit.host)
}

fn obstacle(c: &Cluster, vm: &str, host: &str) -> String {
    let hosts = explain(&c.state, vm).unwrap().hosts;
    let fit = hosts.into_iter().find(|fit| fit.host == host).unwrap();
    fit.obstacle.map(|why| why.message).unwrap_or_default()
}

#[test]
fn required_anti_affinity_is_strict_and_preferred_is_best_effort() {
    let mut c = Cluster::new();
    for (vm, host) in [("db1", "host1"), ("db2", "host2"), ("db3", "host3")] {
        c.ok(create_with(vm, &[rule(APART, "db", false)]));
        assert_eq!(best(&c, vm).as_deref(), Some(host));
        c.run(vm, host);
    }
    c.ok(create_with("db4", &[rule(APART, "db", false)]));
    assert_eq!(c.refused(place("db4", "host1", 0)), Code::NoHostFits);
    assert!(obstacle(&c, "db4", "host1").contains("runs db1, anti-affinity group db"));
    assert_eq!(
        c.refused(plan("db1", "host2")),
        Code::NoHostFits,
        "nor does a migration"
    );
    // With preferred anti-affinity, the VM goes to the host that violates the fewest preferences.
    c.ok(create_with("db5", &[rule(APART, "db", true)]));
    assert_eq!(best(&c, "db5").as_deref(), Some("host1"));
    c.ok(place("db5", "host1", 0));
    assert!(broken_rules(&c.state, c.vm("db5"))[0].contains("host1: runs db1"));
}

#[test]
fn affinity_group_starts_migrates_and_returns_together() {
    let mut c = Cluster::new();
    for vm in ["web", "cache"] {
        c.ok(create_with(vm, &[rule(TOGETHER, "shop", false)]));
    }
    c.run("web", "host2");
    assert_eq!(best(&c, "cache").as_deref(), Some("host2"));
    assert_eq!(c.refused(place("cache", "host1", 0)), Code::NoHostFits);
    c.run("cache", "host2");
    assert_eq!(
        c.refused(plan("web", "host1")),
        Code::NoHostFits,
        "it would leave the other"
    );
    let drain = DrainHostRequest {
        name: "host2".into(),
        ..DrainHostRequest::default()
    };
    c.ok(Kind::DrainHost(drain));
    c.copying("web", "host3");
    assert_eq!(
        c.refused(plan("cache", "host1")),
        Code::NoHostFits,
        "the first is on its way"
    );
    assert_eq!(c.ok(plan("cache", "")).migration.unwrap().to, "host3");
}

#[test]
fn affinity_group_fails_over_together() {
    let mut c = Cluster::new();
    for vm in ["web", "cache"] {
        c.ok(highly_available(create_with(
            vm,
            &[rule(TOGETHER, "shop", false)],
        )));
        c.run(vm, "host1");
    }
    c.ok(Kind::HostDown(HostDown { host: "host1".into() }));
    assert_eq!(no_spare(&c.state), "", "they have a place");
    for (vm, to) in [("web", "host2"), ("cache", "host2")] {
        assert_eq!(best(&c, vm).as_deref(), Some(to));
        c.ok(Kind::FailOverVm(FailOverVm {
            vm: vm.into(),
            expected_epoch: 1,
            host: to.into(),
            reason: None,
        }));
    }
}

#[test]
fn affinity_group_moves_only_to_a_host_that_fits_all_members() {
    let mut c = Cluster::new();
    for vm in ["web", "cache"] {
        c.ok(create_with(vm, &[rule(TOGETHER, "shop", false)]));
        c.run(vm, "host1");
    }
    // host2 has capacity for only one member of the group.
    c.ok(Kind::CreateVm(CreateVm {
        spec: Some(VmSpec {
            memory_mib: 700,
            ..vm_spec("large")
        }),
        start: true,
    }));
    c.run("large", "host2");
    let drain = DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    };
    c.ok(Kind::DrainHost(drain));
    assert_eq!(c.refused(plan("web", "host2")), Code::NoHostFits);
    assert_eq!(c.ok(plan("web", "")).migration.unwrap().to, "host3");
}

#[test]
fn host_labels_constrain_placement_and_have_one_value_per_key() {
    let mut c = Cluster::new();
    let on_a = [rule(ON, "rack=a", false)];
    assert_eq!(
        c.refused(create_with("vm1", &on_a)),
        Code::NoHostFits,
        "nobody has it"
    );
    c.ok(labels("host3", &["rack=b", "gpu=yes"], &[]));
    c.ok(labels("host3", &["rack=a"], &["gpu"]));
    assert_eq!(c.state.host("host3").unwrap().labels, ["rack=a"]);
    c.ok(create_with("vm1", &on_a));
    assert_eq!(best(&c, "vm1").as_deref(), Some("host3"));
    c.run("vm1", "host3");
    c.ok(labels("host3", &[], &["rack"]));
    assert_eq!(
        broken_rules(&c.state, c.vm("vm1")),
        ["host3: label rack=a missing"]
    );
    for bad in ["rack", "=a", "rack=", "rack=a b"] {
        assert_eq!(
            c.refused(labels("host1", &[bad], &[])),
            Code::InvalidArgument,
            "{bad}"
        );
    }
    assert_eq!(c.refused(labels("host1", &[], &["rack"])), Code::InvalidArgument);
}

#[test]
fn resize_needs_a_stopped_vm_but_placement_can_change_while_running() {
    let mut c = Cluster::running();
    assert_eq!(c.refused(change("vm1", |vm| vm.vcpus = 2)), Code::VmState);
    c.ok(change("vm1", |vm| {
        vm.host = Some("host1".into());
        vm.rules = vec![rule(APART, "db", false)];
    }));
    c.ok(change("vm1", |vm| vm.rules = vec![rule(APART, "db", true)]));
    let spec = c.vm("vm1").spec.clone().unwrap();
    assert_eq!(
        (spec.host.as_str(), spec.rules),
        ("host1", vec![rule(APART, "db", true)])
    );
    assert_eq!(
        c.refused(change("vm1", |vm| vm.host = Some("host9".into()))),
        Code::HostNotFound
    );
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(
        c.refused(change("vm1", |vm| vm.memory_mib = 4 * HOST_MEMORY_MIB)),
        Code::NoHostFits,
        "no host has so much"
    );
    c.ok(change("vm1", |vm| {
        (vm.vcpus, vm.memory_mib) = (2, 512);
        vm.host = Some(String::new());
        vm.clear_rules = true;
    }));
    let spec = c.vm("vm1").spec.clone().unwrap();
    assert_eq!((spec.vcpus, spec.memory_mib, spec.host.as_str()), (2, 512, ""));
    assert!(spec.rules.is_empty());
}

fn sized(name: &str, memory_mib: u64) -> Kind {
    highly_available(sized_without_restart(name, memory_mib))
}

fn sized_without_restart(name: &str, memory_mib: u64) -> Kind {
    Kind::CreateVm(CreateVm {
        spec: Some(VmSpec {
            memory_mib,
            ..vm_spec(name)
        }),
        start: true,
    })
}

fn no_spare(state: &State) -> String {
    admission::missing_capacity(state)
        .map(|why| why.message)
        .unwrap_or_default()
}

#[test]
fn admission_control_rejects_loss_of_failover_capacity_with_details() {
    let mut c = Cluster::new();
    // Two of the three hosts are nearly full. The third host can take the VM of either one.
    for (vm, host) in [("a", "host1"), ("b", "host2")] {
        c.ok(sized(vm, 800));
        c.run(vm, host);
    }
    assert_eq!(no_spare(&c.state), "");
    c.ok(policy(1, true));
    let sized_spec = |name: &str, memory_mib| VmSpec {
        memory_mib,
        ..vm_spec(name)
    };
    let ApiError { code, message, .. } = admission::admit_start(&c.state, &sized_spec("c", 800)).unwrap_err();
    assert_eq!(code, Code::NoHostFits);
    assert!(
        message.contains("no host could take") && message.contains("800 MiB"),
        "{message}"
    );
    admission::admit_start(&c.state, &sized_spec("small", 100)).unwrap();
    let drained = drain::admit(&c.state, "host1").unwrap_err();
    assert_eq!(drained.code, Code::NoHostFits, "the rest could not lose another");
    let no_enforcement = PolicyChange {
        enforce: Some(false),
        ..PolicyChange::default()
    };
    c.ok(Kind::SetPolicy(SetPolicyRequest {
        change: Some(no_enforcement),
        ..SetPolicyRequest::default()
    }));
    assert_eq!(c.state.policy().failures_to_tolerate, 1, "it was not named");
    c.ok(sized("c", 800));
    c.run("c", "host3");
    assert!(no_spare(&c.state).contains("no host could take"));
    assert_eq!(c.refused(policy(0, true)), Code::InvalidArgument);
    assert_eq!(c.refused(policy(99, false)), Code::InvalidArgument);
}

#[test]
fn vm_that_is_never_restarted_needs_spare_capacity_only_with_a_bmc() {
    let mut c = Cluster::new();
    let level = drover_state::levels::FEATURE_LEVEL;
    c.ok(Kind::RaiseFeatureLevel(v1::RaiseFeatureLevel { level }));
    c.ok(policy(1, true));
    let spec = VmSpec {
        memory_mib: 800,
        ..vm_spec("new")
    };
    assert_eq!(drover_state::headroom(&c.state, &spec).unwrap().vms, 3);
    for (vm, host) in [("a", "host1"), ("b", "host2")] {
        c.ok(sized_without_restart(vm, 800));
        c.run(vm, host);
    }
    admission::admit_start(&c.state, &spec).unwrap();
    c.ok(sized_without_restart("c", 900));
    c.run("c", "host3");
    assert_eq!(no_spare(&c.state), "");

    c.ok(Kind::SetHostBmc(v1::SetHostBmcRequest {
        name: "host3".into(),
        url: "https://bmc3".into(),
        user: "root".into(),
        password: "secret".into(),
        ..v1::SetHostBmcRequest::default()
    }));
    assert_eq!(
        no_spare(&c.state),
        "if host3 failed, no host could take c (900 MiB)"
    );
}

#[test]
fn host_full_of_vms_that_stay_with_it_hides_no_shortage() {
    let mut c = Cluster::new();
    for (vm, host) in [("a", "host1"), ("b", "host2")] {
        c.ok(sized(vm, 800));
        c.run(vm, host);
    }
    c.ok(sized_without_restart("c", 900));
    c.run("c", "host3");
    assert_eq!(
        no_spare(&c.state),
        "if host2 failed, no host could take b (800 MiB)"
    );
}

#[test]
fn host_removal_is_rejected_while_vms_depend_on_it() {
    let mut c = Cluster::running();
    assert_eq!(c.refused(remove_host("host1")), Code::VmState, "it has a VM");
    assert_eq!(c.refused(remove_host("host9")), Code::HostNotFound);
    c.ok(Kind::HostDown(HostDown { host: "host1".into() }));
    assert_eq!(
        c.refused(remove_host("host1")),
        Code::VmState,
        "which may run there still"
    );
    c.ok(change("vm1", |vm| vm.host = Some("host2".into())));
    assert_eq!(
        c.refused(remove_host("host2")),
        Code::VmState,
        "a VM is pinned to it"
    );
    let removed_ms = c.now_ms + 1;
    c.ok(remove_host("host3"));
    assert!(c.state.host("host3").is_none());
    let again = c.ok(remove_host("host3")).host.unwrap();
    assert_eq!(again.spec.unwrap().name, "host3");
    assert_eq!(c.state.removed_ms("host3"), Some(removed_ms));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    c.ok(Kind::RegisterHost(host_spec("host3")));
    assert_eq!(
        c.state.removed_ms("host3"),
        Some(removed_ms),
        "what it was is not forgotten"
    );
}

#[test]
fn placement_explanation_covers_every_host() {
    let mut c = Cluster::running();
    let cordon = CordonHostRequest {
        name: "host2".into(),
        ..CordonHostRequest::default()
    };
    c.ok(Kind::CordonHost(cordon));
    assert!(obstacle(&c, "vm1", "host1").contains("already runs there"));
    assert!(obstacle(&c, "vm1", "host2").contains("cordoned"));
    assert_eq!(best(&c, "vm1").as_deref(), Some("host3"));
    assert_eq!(explain(&c.state, "vm9").unwrap_err().code, Code::VmNotFound);
}

#[test]
fn spare_capacity_check_covers_the_loss_of_the_largest_host() {
    // The VM `a` would fit an empty small host in the first case, and no small host in the second.
    for (small_mib, large_mib) in [(400, 300), (200, 700)] {
        let mut c = Cluster::new();
        for (vm, host) in [("b", "host2"), ("c", "host3")] {
            let mut spec = host_spec(host);
            spec.capacity.as_mut().unwrap().memory_mib = small_mib;
            c.ok(Kind::RegisterHost(spec));
            c.ok(sized(vm, small_mib));
            c.run(vm, host);
        }
        c.ok(sized("a", large_mib));
        c.run("a", "host1");
        let expected = format!("if host1 failed, no host could take a ({large_mib} MiB)");
        assert_eq!(no_spare(&c.state), expected);
    }
}

#[test]
fn drain_capacity_check_includes_the_vms_of_other_drains() {
    // With three hosts, no host would be spare. With four, the remaining two would be too full.
    for (fourth, memory_mib) in [(false, 100), (true, 600)] {
        let mut c = Cluster::new();
        if fourth {
            c.ok(Kind::RegisterHost(host_spec("host4")));
        }
        for (vm, host) in [("a", "host1"), ("b", "host2")] {
            c.ok(sized(vm, memory_mib));
            c.run(vm, host);
        }
        c.ok(policy(1, true));
        drain::admit(&c.state, "host2").unwrap();
        c.ok(Kind::DrainHost(DrainHostRequest {
            name: "host1".into(),
            ..DrainHostRequest::default()
        }));
        assert_eq!(
            drain::admit(&c.state, "host2").unwrap_err().code,
            Code::NoHostFits
        );
        c.copying("a", "host3");
        assert_eq!(
            drain::admit(&c.state, "host2").unwrap_err().code,
            Code::NoHostFits
        );
        assert_eq!(no_spare(&c.state), "", "a migrating VM counts once");
    }
}

#[test]
fn admission_control_counts_only_the_new_size_of_a_resized_vm() {
    let mut c = Cluster::new();
    for (vm, host) in [("a", "host1"), ("b", "host2")] {
        c.ok(sized(vm, 600));
        c.run(vm, host);
    }
    c.ok(sized("waiting", 300));
    c.ok(policy(1, true));
    let resize = |memory_mib| admission::admit_resize(&c.state, "waiting", 0, memory_mib);
    resize(400).unwrap();
    let refused = resize(600).unwrap_err();
    assert!(refused.message.starts_with("cannot resize waiting"), "{refused}");
}

const HOUR_MS: u64 = 3_600_000;

#[test]
fn balancing_leaves_a_vm_alone_for_an_hour_after_its_migration() {
    let mut c = Cluster::new();
    c.now_ms = 2 * HOUR_MS;
    for vm in ["a", "b"] {
        c.ok(create(vm));
        c.run(vm, "host2");
        let id = c.copying(vm, "host1");
        c.ok(commit(&id, "host1", vm, 2));
        c.ok(finish(&id, 1_000));
    }
    assert_eq!(balance::next(&c.state, Default::default(), 3 * HOUR_MS), None);
    assert_eq!(
        balance::plan(&c.state, Default::default(), c.now_ms + HOUR_MS)
            .moves
            .len(),
        1
    );
}

#[test]
fn balancing_fixes_a_rule_violation_if_a_compliant_host_exists() {
    let mut c = Cluster::new();
    c.ok(labels("host1", &["rack=a"], &[]));
    c.ok(create_with("vm1", &[rule(ON, "rack=a", false)]));
    c.run("vm1", "host1");
    c.ok(labels("host1", &[], &["rack"]));
    assert_eq!(balance::next(&c.state, Default::default(), HOUR_MS), None);
    c.ok(labels("host3", &["rack=a"], &[]));
    let fix = balance::next(&c.state, Default::default(), HOUR_MS).unwrap();
    assert_eq!(
        (fix.to.as_str(), fix.reason.as_str()),
        ("host3", "host1: label rack=a missing")
    );
}
