//! Tests the CPU features that guests see beyond their profile, and the hosts to which they can therefore migrate.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    FailOverVm, HostSpec, KvmCpu, RaiseFeatureLevel, RemoveHostRequest, RestartPolicy, SnapshotUpdate,
    VmState,
};
use drover_state::levels::{FEATURE_LEVEL, HOST_ONLY_FLAGS, KVM_CPUS, OPTIONAL_CPU_FEATURES, level_of};
use drover_state::placement::explain;
use drover_state::{State, cpu_features_lacking, desired};
use proptest::prelude::*;

const INTEL: &str = "GenuineIntel";
const AMD: &str = "AuthenticAMD";

fn host(name: &str, vendor: &str, optional: &[&str]) -> Kind {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    Kind::RegisterHost(HostSpec {
        cpu_features: owned(&[vendor, "popcnt"]),
        optional_cpu_features: owned(optional),
        ..host_spec(name)
    })
}

/// host1, host2 and host3 with an Intel CPU and these optional features.
fn cluster(optional: [&[&str]; 3]) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
    for (name, optional) in ["host1", "host2", "host3"].into_iter().zip(optional) {
        c.ok(host(name, INTEL, optional));
    }
    c
}

fn create_as(vm: &str, profile: &str) -> Kind {
    let Kind::CreateVm(mut request) = create(vm) else {
        unreachable!()
    };
    profile.clone_into(&mut request.spec.as_mut().unwrap().cpu_profile);
    Kind::CreateVm(request)
}

fn sees(c: &Cluster, vm: &str) -> Vec<String> {
    c.vm(vm).optional_cpu_features.clone()
}

fn starts_again(c: &mut Cluster, vm: &str, host: &str) {
    c.ok(stop(vm));
    let (from, epoch) = (drover_state::host_of(c.vm(vm)).to_owned(), c.epoch(vm));
    c.ok(report(&from, vm, epoch, VmState::Stopped));
    c.ok(start(vm));
    c.run(vm, host);
}

fn moved(c: &mut Cluster, vm: &str, to: &str) {
    let id = c.copying(vm, to);
    let epoch = c.epoch(vm) + 1;
    c.ok(commit(&id, to, vm, epoch));
    c.ok(finish(&id, 5));
}

fn obstacle(c: &Cluster, vm: &str, host: &str) -> String {
    let hosts = explain(&c.state, vm).unwrap().hosts;
    let fit = hosts.into_iter().find(|fit| fit.host == host).unwrap();
    fit.obstacle.map(|why| why.message).unwrap_or_default()
}

#[test]
fn guest_sees_the_cpu_features_common_to_all_eligible_hosts() {
    let mut c = cluster([
        &["pcid", "md_clear", "ssbd"],
        &["md_clear", "pcid"],
        &["pcid", "md_clear"],
    ]);
    // Hosts of another vendor and removed hosts are ignored. A host that is down still counts.
    c.ok(host("host4", AMD, &[]));
    c.ok(host("host5", INTEL, &[]));
    c.ok(host_down("host5"));
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    assert!(sees(&c, "vm1").is_empty(), "host5 may come back");
    c.ok(Kind::RemoveHost(RemoveHostRequest {
        name: "host5".into(),
        ..RemoveHostRequest::default()
    }));
    starts_again(&mut c, "vm1", "host1");
    assert_eq!(sees(&c, "vm1"), ["md_clear", "pcid"]);
    assert_eq!(
        desired(&c.state, "host1").vms[0].optional_cpu_features,
        ["md_clear", "pcid"]
    );
    // The `host` profile also exposes the features that other hosts lack.
    c.ok(create_as("vm2", "host"));
    c.run("vm2", "host1");
    assert_eq!(sees(&c, "vm2"), ["md_clear", "pcid", "ssbd"]);
    assert_eq!(c.refused(plan("vm2", "host2")), Code::NoHostFits);
    // Register an older agent, which reports no CPU vendor or features.
    c.ok(Kind::RegisterHost(host_spec("host6")));
    starts_again(&mut c, "vm1", "host1");
    assert!(sees(&c, "vm1").is_empty());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

fn with_extensions(name: &str, extensions: &[&str]) -> Kind {
    let Kind::RegisterHost(mut spec) = host(name, INTEL, &["pcid"]) else {
        unreachable!()
    };
    spec.cpu_extensions = extensions.iter().map(|name| (*name).to_owned()).collect();
    Kind::RegisterHost(spec)
}

fn set_profile(vm: &str, profile: &str) -> Kind {
    update(vm, |asked| asked.cpu_profile = profile.into())
}

#[test]
fn only_the_default_profile_exposes_common_cpu_extensions() {
    let mut c = cluster([&["pcid"]; 3]);
    c.ok(with_extensions("host1", &["avx512f", "avx2", "aes"]));
    c.ok(with_extensions("host2", &["avx2", "aes"]));
    c.ok(with_extensions("host3", &["avx2", "aes"]));
    for (vm, profile, seen) in [
        ("vm1", "", &["aes", "avx2", "pcid"][..]),
        ("vm2", "baseline", &["pcid"]),
    ] {
        c.ok(create_as(vm, profile));
        c.run(vm, "host1");
        assert_eq!(sees(&c, vm), seen);
    }
    let lacking = |c: &Cluster, host| cpu_features_lacking(&c.state, c.state.host(host).unwrap()).join(" ");
    assert_eq!([lacking(&c, "host1"), lacking(&c, "host2")], ["", "avx512f"]);
    moved(&mut c, "vm1", "host2");

    // Simulate an older agent, which supports neither CPU extensions nor the default profile.
    c.ok(with_extensions("host3", &[]));
    assert!(obstacle(&c, "vm1", "host3").contains("missing: aes, avx2; stop and start"));
    starts_again(&mut c, "vm1", "host3");
    assert_eq!(sees(&c, "vm1"), ["pcid"]);
    let told = |c: &Cluster, host| desired(&c.state, host).vms[0].spec.clone().unwrap().cpu_profile;
    assert_eq!(told(&c, "host3"), "baseline");
    moved(&mut c, "vm1", "host2");
    assert_eq!(told(&c, "host2"), "cluster");
}

#[test]
fn host_profile_guest_can_migrate_from_an_upgraded_to_an_older_host() {
    let mut c = cluster([&[]; 3]);
    c.ok(with_extensions("host1", &["aes"]));
    c.ok(create_as("vm1", "host"));
    c.run("vm1", "host1");
    assert_eq!(sees(&c, "vm1"), ["pcid"]);
    moved(&mut c, "vm1", "host2");
}

#[test]
fn the_profile_of_a_stopped_vm_can_be_changed() {
    let mut c = cluster([&[]; 3]);
    c.ok(create_as("vm1", "baseline"));
    c.run("vm1", "host1");
    assert_eq!(c.refused(set_profile("vm1", "cluster")), Code::VmState);
    c.ok(set_profile("vm1", "baseline"));
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(c.refused(set_profile("vm1", "pentium")), Code::InvalidArgument);
    c.ok(set_profile("vm1", "cluster"));
    assert_eq!(c.vm("vm1").spec.as_ref().unwrap().cpu_profile, "cluster");
}

#[test]
fn cluster_cpu_profile_is_unavailable_at_feature_level_1() {
    for kind in [
        create_as("vm1", "cluster"),
        set_profile("vm1", "host"),
        with_extensions("host1", &["aes"]),
    ] {
        assert!(level_of(&kind) > 1, "{kind:?}");
    }
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: 1 }));
    c.ok(host("host1", INTEL, &[]));
    c.ok(create_as("vm1", ""));
    assert_eq!(c.vm("vm1").spec.as_ref().unwrap().cpu_profile, "baseline");
}

#[test]
fn missing_cpu_feature_blocks_migration_until_vm_restarts() {
    let all: &[&str] = &["pcid", "ssbd"];
    let mut c = cluster([all, all, all]);
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(host("host4", INTEL, &["pcid"]));
    let fault = c.apply(plan("vm1", "host4")).unwrap_err();
    assert_eq!(fault.code, Code::NoHostFits);
    for message in [fault.message, obstacle(&c, "vm1", "host4")] {
        assert!(
            message.contains("that the guest has seen missing: ssbd; stop"),
            "{message}"
        );
    }
    // Migration checks use the features that the guest booted with, not the features of its current host.
    moved(&mut c, "vm1", "host2");
    c.ok(host("host2", INTEL, &[]));
    assert_eq!(sees(&c, "vm1"), all);
    assert_eq!(c.refused(plan("vm1", "host4")), Code::NoHostFits);
    assert_eq!(obstacle(&c, "vm1", "host3"), "");
    c.ok(upgrade("vm1", "host2"));
    c.ok(abort("m2", "", Code::Cancelled));
    c.ok(host("host2", INTEL, all));
    starts_again(&mut c, "vm1", "host2");
    assert_eq!(sees(&c, "vm1"), ["pcid"]);
    assert_eq!(c.ok(plan("vm1", "host4")).migration.unwrap().to, "host4");
}

#[test]
fn failover_is_not_limited_by_the_previous_runs_cpu_features() {
    let mut c = cluster([&["pcid"], &["pcid"], &["pcid"]]);
    let Kind::CreateVm(mut request) = create("vm1") else {
        unreachable!()
    };
    let spec = request.spec.as_mut().unwrap();
    spec.set_restart(RestartPolicy::OnFailure);
    c.ok(Kind::CreateVm(request));
    c.run("vm1", "host1");
    assert_eq!(sees(&c, "vm1"), ["pcid"]);
    c.ok(host("host4", INTEL, &[]));
    c.ok(host_down("host1"));
    c.ok(Kind::FailOverVm(FailOverVm {
        vm: "vm1".into(),
        expected_epoch: 1,
        host: "host4".into(),
        reason: None,
    }));
    assert_eq!(drover_state::host_of(c.vm("vm1")), "host4");
    assert!(sees(&c, "vm1").is_empty());
}

#[test]
fn snapshot_restores_only_on_hosts_with_its_cpu_features() {
    let all: &[&str] = &["pcid", "ssbd"];
    let mut c = cluster([all, all, all]);
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(host("host1", INTEL, &["pcid"]));
    starts_again(&mut c, "vm1", "host1");
    assert_eq!(sees(&c, "vm1"), ["pcid"]);
    c.ok(restore("vm1", "s1", "vm2"));
    assert_eq!(c.refused(place("vm2", "host1", 0)), Code::NoHostFits);
    assert!(obstacle(&c, "vm2", "host1").ends_with("missing: ssbd"));
    c.ok(place("vm2", "host2", 0));
    assert_eq!(sees(&c, "vm2"), all, "it goes on as it was");
    let number = c.vm("vm2").restore.as_ref().unwrap().number;
    c.ok(begin("host2", "vm2", 1, number));
    c.ok(report("host2", "vm2", 1, VmState::Running));
    assert_eq!(c.refused(plan("vm2", "host1")), Code::NoHostFits);
    starts_again(&mut c, "vm2", "host1");
    assert_eq!(sees(&c, "vm2"), ["pcid"], "it has booted");
}

#[test]
fn host_profile_guest_can_migrate_back_from_a_host_with_more_features() {
    let mut c = cluster([&[], &[], &[]]);
    let features = |name: &str, features: &[&str]| {
        Kind::RegisterHost(HostSpec {
            cpu_features: features.iter().map(|name| (*name).to_owned()).collect(),
            ..host_spec(name)
        })
    };
    c.ok(features("host2", &[INTEL, "avx512f", "popcnt"]));
    c.ok(create_as("vm1", "host"));
    c.run("vm1", "host1");
    moved(&mut c, "vm1", "host2");
    moved(&mut c, "vm1", "host1");
    starts_again(&mut c, "vm1", "host2");
    assert_eq!(c.refused(plan("vm1", "host1")), Code::NoHostFits);
}

#[test]
fn host_only_cpu_flags_do_not_block_existing_runs_or_snapshots() {
    let raise = |level| Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
    let mut c = Cluster::new();
    c.ok(raise(HOST_ONLY_FLAGS - 1));
    for (name, flags) in [
        ("host1", "hwp ibpb_exit_to_user invpcid_single rtm vnmi"),
        ("host2", "rtm"),
        ("host3", ""),
    ] {
        c.ok(Kind::RegisterHost(HostSpec {
            cpu_features: flags
                .split_whitespace()
                .chain([INTEL])
                .map(str::to_owned)
                .collect(),
            ..host_spec(name)
        }));
    }
    c.ok(create_as("vm1", "host"));
    c.run("vm1", "host1");
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(restore("vm1", "s1", "vm2"));
    assert_eq!(c.refused(plan("vm1", "host2")), Code::NoHostFits);
    assert_eq!(c.refused(place("vm2", "host2", 0)), Code::NoHostFits);

    c.ok(raise(HOST_ONLY_FLAGS));
    for vm in ["vm1", "vm2"] {
        assert!(obstacle(&c, vm, "host3").ends_with("missing: rtm"), "{vm}");
    }
    moved(&mut c, "vm1", "host2");
    c.ok(place("vm2", "host2", 0));
}

#[test]
fn guest_booted_before_cpu_recording_can_migrate_back() {
    let mut c = Cluster::new();
    for (name, features) in [
        ("host1", &[INTEL, "popcnt"][..]),
        ("host2", &[INTEL, "avx512f", "popcnt"]),
    ] {
        c.ok(Kind::RegisterHost(HostSpec {
            cpu_features: features.iter().map(|name| (*name).to_owned()).collect(),
            ..host_spec(name)
        }));
    }
    c.ok(create_as("vm1", "host"));
    c.run("vm1", "host1");
    assert!(c.vm("vm1").cpu_features.is_empty());
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: OPTIONAL_CPU_FEATURES,
    }));
    moved(&mut c, "vm1", "host2");
    assert_eq!(c.vm("vm1").cpu_features, [INTEL, "popcnt"]);
    moved(&mut c, "vm1", "host1");
}

#[test]
fn optional_cpu_features_require_support_by_all_controllers() {
    let mut c = Cluster::new();
    let with_features = host("host1", INTEL, &["pcid"]);
    assert_eq!(level_of(&with_features), OPTIONAL_CPU_FEATURES);
    assert_eq!(level_of(&host("host1", INTEL, &[])), 0);
    for name in ["host1", "host2", "host3"] {
        c.ok(host(name, INTEL, &["pcid"]));
    }
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    let vm = c.vm("vm1");
    assert!(vm.optional_cpu_features.is_empty() && vm.cpu_features.is_empty());
}

#[test]
fn host_with_an_oversized_cpu_feature_list_is_rejected() {
    let mut c = Cluster::new();
    for bad in [vec!["x".repeat(64)], (0..65).map(|at| format!("f{at}")).collect()] {
        let spec = HostSpec {
            optional_cpu_features: bad,
            ..host_spec("host1")
        };
        let fault = c.apply(Kind::RegisterHost(spec)).unwrap_err();
        assert_eq!(fault.field, "spec.optional_cpu_features");
    }
}

fn kvm(tsc_khz: u32, tsc_scaling: bool) -> KvmCpu {
    KvmCpu {
        tsc_khz,
        tsc_scaling,
        address_bits: 46,
        level_features: vec!["avx2".to_owned(), "popcnt".to_owned()],
        other_features: vec!["1.0.ecx.25/aes".to_owned(), "7.0.ebx.11".to_owned()],
    }
}

fn host_with(name: &str, cpu: KvmCpu) -> Kind {
    Kind::RegisterHost(HostSpec {
        cpu_features: vec![INTEL.to_owned(), "popcnt".to_owned()],
        kvm_cpu: Some(cpu),
        ..host_spec(name)
    })
}

/// host1, host2 and host3 report these CPUs.
fn report_cpus(c: &mut Cluster, cpus: [KvmCpu; 3]) {
    for (name, cpu) in ["host1", "host2", "host3"].into_iter().zip(cpus) {
        c.ok(host_with(name, cpu));
    }
}

#[test]
fn new_guest_gets_tsc_rate_supported_by_all_hosts() {
    let (slow, fast) = (2_000_000, 2_600_000);
    for (cpus, feature) in [
        ([(fast, true), (slow, true), (slow, true)], "tsc_khz=2600000"),
        (
            [(fast, true), (slow, false), (slow + 400, false)],
            "tsc_khz=2000000",
        ),
        (
            [(slow, false), (fast, true), (slow - 400, false)],
            "tsc_khz=2000000",
        ),
        ([(fast, true), (slow, false), (fast, false)], "variable_tsc"),
        // The second and third TSC rates each match the first, but not each other.
        (
            [(slow, false), (slow - 400, false), (slow + 400, false)],
            "variable_tsc",
        ),
    ] {
        let mut c = cluster([&[]; 3]);
        report_cpus(&mut c, cpus.map(|(khz, scaling)| kvm(khz, scaling)));
        c.ok(create("vm1"));
        c.run("vm1", "host1");
        let told = desired(&c.state, "host1").vms[0].run_cpu.clone().unwrap();
        assert_eq!(told.tsc_feature(), feature, "{cpus:?}");
        for to in ["host2", "host3", "host1"] {
            moved(&mut c, "vm1", to);
        }
    }
}

#[test]
fn fixed_tsc_rate_excludes_hosts_that_cannot_scale_to_it() {
    let mut c = cluster([&[]; 3]);
    // The VM boots before the hosts report their TSC rates.
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    report_cpus(
        &mut c,
        [kvm(2_000_000, false), kvm(2_600_000, true), kvm(2_600_000, false)],
    );
    moved(&mut c, "vm1", "host2");
    c.ok(take("vm1", ""));
    c.ok(news("host2", "s1", 2, SnapshotUpdate::Done));
    c.ok(restore("vm1", "s1", "vm2"));
    for vm in ["vm1", "vm2"] {
        let why = obstacle(&c, vm, "host3");
        assert!(
            why.contains("TSC of 2600000 kHz") && why.contains("at 2000000 kHz"),
            "{why}"
        );
    }
    assert_eq!(c.refused(plan("vm1", "host3")), Code::NoHostFits);
    assert_eq!(c.refused(place("vm2", "host3", 0)), Code::NoHostFits);
    moved(&mut c, "vm1", "host1");
    starts_again(&mut c, "vm1", "host1");
    moved(&mut c, "vm1", "host3");
}

#[test]
fn guest_migrated_before_tsc_rates_were_reported_can_migrate_back() {
    let mut c = cluster([&[]; 3]);
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    moved(&mut c, "vm1", "host2");
    report_cpus(
        &mut c,
        [kvm(2_000_000, false), kvm(2_600_000, true), kvm(2_600_000, false)],
    );
    moved(&mut c, "vm1", "host1");
    assert_eq!(c.refused(plan("vm1", "host3")), Code::NoHostFits);
}

#[test]
fn cpu_features_listed_by_linux_but_not_by_kvm_count_as_missing() {
    let mut c = cluster([&[]; 3]);
    let full = kvm(2_000_000, true);
    let poor = KvmCpu {
        level_features: Vec::new(),
        other_features: Vec::new(),
        ..full.clone()
    };
    // The VMM of host3 uses other names for the same CPUID bits.
    let renamed = KvmCpu {
        other_features: vec!["1.0.ecx.25".to_owned(), "7.0.ebx.11/rtm".to_owned()],
        ..full.clone()
    };
    report_cpus(&mut c, [full, poor, renamed]);
    for (vm, profile, missing) in [
        ("vm1", "baseline", "popcnt;"),
        ("vm2", "host", "avx2, popcnt, aes, 7.0.ebx.11;"),
    ] {
        c.ok(create_as(vm, profile));
        c.run(vm, "host1");
        let why = obstacle(&c, vm, "host2");
        assert!(why.contains(&format!("missing: {missing}")), "{why}");
        moved(&mut c, vm, "host3");
    }
}

#[test]
fn missing_flush_l1d_feature_does_not_block_migration() {
    let mut c = cluster([&[]; 3]);
    for name in ["host1", "host2", "host3"] {
        let mut cpu = kvm(2_000_000, true);
        cpu.other_features.push("7.0.edx.28/flush_l1d".to_owned());
        let Kind::RegisterHost(mut spec) = host_with(name, cpu) else {
            unreachable!()
        };
        spec.optional_cpu_features = vec!["arat".to_owned(), "flush_l1d".to_owned()];
        c.ok(Kind::RegisterHost(spec));
    }
    for (vm, profile) in [("vm1", "baseline"), ("vm2", "host")] {
        c.ok(create_as(vm, profile));
        c.run(vm, "host1");
        assert_eq!(sees(&c, vm), ["arat", "flush_l1d"]);
    }
    c.ok(host_with("host2", kvm(2_000_000, true)));
    c.ok(host("host3", INTEL, &[]));
    for to in ["host2", "host3"] {
        moved(&mut c, "vm1", to);
        moved(&mut c, "vm2", to);
    }
}

#[test]
fn placement_rejects_host_with_too_few_address_bits() {
    let mut c = cluster([&[]; 3]);
    let narrow = KvmCpu {
        address_bits: 30,
        ..kvm(2_000_000, true)
    };
    assert_eq!(level_of(&host_with("host2", narrow.clone())), KVM_CPUS);
    c.ok(host_with("host2", narrow));
    c.ok(create("vm1"));
    assert_eq!(c.refused(place("vm1", "host2", 0)), Code::NoHostFits);
    assert!(obstacle(&c, "vm1", "host2").contains("addresses of 30 bits"));
}

/// A step of a random history: a host changes, or a VM starts or moves.
#[derive(Clone, Debug)]
enum Step {
    Register(usize, Vec<&'static str>),
    Down(usize),
    Start(usize),
    Move(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let features = || proptest::sample::subsequence(vec!["a", "b", "c"], 0..=3);
    let step = prop_oneof![
        4 => (0..4_usize, features()).prop_map(|(host, features)| Step::Register(host, features)),
        1 => (0..4_usize).prop_map(Step::Down),
        3 => (0..4_usize).prop_map(Step::Start),
        4 => (0..4_usize).prop_map(Step::Move),
    ];
    proptest::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// For any sequence of host reports, a guest's host has all CPU features that the guest has seen.
    #[test]
    fn guest_is_never_placed_on_a_host_missing_its_cpu_features(steps in steps()) {
        let hosts = ["host1", "host2", "host3", "host4"];
        let mut c = cluster([&["a", "b", "c"]; 3]);
        c.ok(host("host4", INTEL, &["a", "b", "c"]));
        c.ok(create("vm1"));
        c.run("vm1", "host1");
        let has = |c: &Cluster, host: &str| {
            c.state.host(host).unwrap().spec.clone().unwrap().optional_cpu_features
        };
        // A host that was lost too often is in quarantine.
        let takes_vms = |c: &Cluster, host: &str| {
            c.state.host_is_up(host) && c.state.host(host).unwrap().quarantined_ms == 0
        };
        for step in steps {
            let before = sees(&c, "vm1");
            let placed = match step {
                Step::Register(at, features) => {
                    c.ok(host(hosts[at], INTEL, &features));
                    c.ok(host_up(hosts[at], "boot-1"));
                    false
                }
                Step::Down(at) => {
                    // The VM's own host stays up, so that the VM can migrate and stop.
                    if drover_state::host_of(c.vm("vm1")) != hosts[at] {
                        c.ok(host_down(hosts[at]));
                    }
                    false
                }
                Step::Start(at) if takes_vms(&c, hosts[at]) => {
                    starts_again(&mut c, "vm1", hosts[at]);
                    let common = has(&c, hosts[at]);
                    let common: Vec<_> = common
                        .into_iter()
                        .filter(|name| hosts.iter().all(|host| has(&c, host).contains(name)))
                        .collect();
                    prop_assert_eq!(sees(&c, "vm1"), common);
                    true
                }
                Step::Move(at) => {
                    let fits = takes_vms(&c, hosts[at])
                        && drover_state::host_of(c.vm("vm1")) != hosts[at]
                        && before.iter().all(|name| has(&c, hosts[at]).contains(name));
                    prop_assert_eq!(c.clone().apply(plan("vm1", hosts[at])).is_ok(), fits);
                    if fits {
                        moved(&mut c, "vm1", hosts[at]);
                        prop_assert_eq!(sees(&c, "vm1"), before);
                    }
                    fits
                }
                Step::Start(_) => false,
            };
            if placed {
                let here = has(&c, drover_state::host_of(c.vm("vm1")));
                prop_assert!(sees(&c, "vm1").iter().all(|name| here.contains(name)));
            }
        }
    }
}
