//! Tests that `UpdateVm` applies either all settings of a request or none.

use crate::access::users::if_match;
use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Balloon, ChangeVmRequest, CloudInit, CloudInitChange, CreateVm, RaiseFeatureLevel, RestartPolicy,
    SetVmAvailabilityRequest, SetVmMemory, SnapshotUpdate, StateSnapshot, UpdateVmRequest, VmPriority,
    VmSpec, VmState,
};
use drover_state::levels::{FEATURE_LEVEL, level_of};
use drover_state::limits::{CLOUD_CLUSTER_BYTES_MAX, USER_DATA_BYTES_MAX};
use drover_state::{State, desired, revision};
use prost::Message;

const SECRET: &str = "#cloud-config\npassword: hunter2\n";
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ me@home";

type Change = fn(&mut UpdateVmRequest);

/// A cluster in which vm1 is stopped, and has a balloon and user data.
fn stopped() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
    let spec = Some(VmSpec {
        balloon: Balloon::On.into(),
        cloud_init: Some(CloudInit {
            user_data: SECRET.into(),
            ..CloudInit::default()
        }),
        ..vm_spec("vm1")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: false }));
    c
}

fn running() -> Cluster {
    let mut c = stopped();
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    c
}

fn halt(c: &mut Cluster) {
    let epoch = c.epoch("vm1");
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", epoch, VmState::Stopped));
}

fn spec(c: &Cluster) -> VmSpec {
    c.vm("vm1").spec.clone().unwrap()
}

/// The cloud-init options that the request sets.
fn cloud(asked: &mut UpdateVmRequest) -> &mut CloudInit {
    asked
        .cloud_init
        .get_or_insert_default()
        .set
        .get_or_insert_default()
}

/// Sets one setting from each of the three legacy commands that `UpdateVm` replaces.
fn online_settings(asked: &mut UpdateVmRequest) {
    asked.set_labels = vec!["team=web".into()];
    asked.set_restart(RestartPolicy::OnFailure);
    asked.set_priority(VmPriority::High);
    asked.memory_target_mib = Some(128);
}

/// Boots and stops vm1, and returns its cloud-init instance id.
fn instance_id(c: &mut Cluster) -> Option<String> {
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    let seed = desired(&c.state, "host1").vms.remove(0).seed;
    halt(c);
    seed.map(|seed| seed.meta_data.lines().next().unwrap().to_owned())
}

#[test]
fn update_vm_matches_the_result_and_events_of_the_legacy_commands() {
    let (mut at_once, mut in_steps) = (running(), running());
    let events = at_once.events_of(update("vm1", online_settings));
    let steps = [
        Kind::ChangeVm(ChangeVmRequest {
            vm: "vm1".into(),
            set_labels: vec!["team=web".into()],
            ..ChangeVmRequest::default()
        }),
        Kind::SetVmAvailability(SetVmAvailabilityRequest {
            request_id: String::new(),
            vm: "vm1".into(),
            restart: RestartPolicy::OnFailure.into(),
            priority: VmPriority::High.into(),
        }),
        Kind::SetVmMemory(SetVmMemory {
            vm: "vm1".into(),
            memory_mib: 128,
        }),
    ];
    assert!(steps.iter().all(|step| level_of(step) < 2));
    assert_eq!(level_of(&update("vm1", online_settings)), 2);
    assert_eq!(events, steps.map(|step| in_steps.events_of(step)).concat());
    assert_eq!(
        events[0],
        "vm.changed: user/test changed the configuration of vm1: labels"
    );
    assert_eq!(spec(&at_once), spec(&in_steps));
    assert!(!at_once.vm("vm1").left_alone);
}

#[test]
fn one_invalid_setting_rejects_the_whole_update() {
    let cases: [(Change, Code, &str); 12] = [
        (
            |asked| asked.memory_target_mib = Some(257),
            Code::InvalidArgument,
            "memory_target_mib",
        ),
        (
            |asked| asked.memory_mib = 64,
            Code::InvalidArgument,
            "memory_target_mib",
        ),
        (|asked| asked.priority = 9, Code::InvalidArgument, "priority"),
        (|asked| asked.restart = 9, Code::InvalidArgument, "restart"),
        (|asked| asked.vcpus = 129, Code::InvalidArgument, "vcpus"),
        (
            |asked| asked.kernel = Some(String::new()),
            Code::InvalidArgument,
            "kernel",
        ),
        (
            |asked| asked.kernel = Some("other".into()),
            Code::ImageNotFound,
            "kernel",
        ),
        (
            |asked| asked.kernel = Some("initramfs".into()),
            Code::ImageInvalid,
            "kernel",
        ),
        (
            |asked| asked.initrd = Some("../x".into()),
            Code::InvalidArgument,
            "initrd",
        ),
        (
            |asked| asked.cmdline = Some("a\0".into()),
            Code::InvalidArgument,
            "cmdline",
        ),
        (
            |asked| cloud(asked).hostname = "a_b".into(),
            Code::InvalidArgument,
            "cloud_init.hostname",
        ),
        (
            |asked| asked.memory_mib = 4 * HOST_MEMORY_MIB,
            Code::NoHostFits,
            "",
        ),
    ];
    let mut c = stopped();
    for (spoil, code, field) in cases {
        let fault = c.fault(update("vm1", |asked| {
            online_settings(asked);
            spoil(asked);
        }));
        assert_eq!((fault.code, fault.field.as_str()), (code, field), "{fault}");
    }
}

#[test]
fn boot_settings_change_only_while_the_vm_is_stopped() {
    let changes: [Change; 7] = [
        |asked| asked.vcpus = 2,
        |asked| asked.memory_mib = 512,
        |asked| asked.cpu_profile = "host".into(),
        |asked| asked.initrd = Some("initramfs".into()),
        |asked| asked.cmdline = Some("quiet".into()),
        |asked| cloud(asked).hostname = "web".into(),
        |asked| asked.clear_cloud_init = true,
    ];
    for change in changes {
        let mut c = running();
        c.ok(take("vm1", "nightly"));
        c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
        assert!(c.fault(update("vm1", change)).message.contains("must be stopped"));
        halt(&mut c);
        let mut restoring = c.clone();
        restoring.ok(restore("vm1", "nightly", ""));
        assert!(
            restoring
                .fault(update("vm1", change))
                .message
                .contains("being restored")
        );
        let before = spec(&c);
        c.ok(update("vm1", change));
        assert_ne!(spec(&c), before);
    }
}

#[test]
fn unchanged_values_are_accepted_in_any_vm_state() {
    let mut c = running();
    c.ok(update("vm1", online_settings));
    let same = update("vm1", |asked| {
        online_settings(asked);
        (asked.vcpus, asked.memory_mib) = (1, 256);
        asked.cpu_profile = "cluster".into();
        asked.kernel = Some("probe".into());
        asked.initrd = Some(String::new());
        asked.clear_cloud_init = true;
        cloud(asked).user_data = SECRET.into();
    });
    for next in [
        start("vm1"),
        host_down("host1"),
        host_up("host1", ""),
        delete("vm1"),
    ] {
        c.ok(next);
        let before = without_audit(&c.state);
        c.ok(same.clone());
        assert_eq!(without_audit(&c.state), before);
    }
    assert_eq!(
        c.refused(update("vm1", |asked| asked.priority = 1)),
        Code::VmState
    );
}

#[test]
fn vm_switches_between_kernel_boot_and_disk_boot() {
    let mut c = stopped();
    c.ok(create_volume("root", "", 1 << 20));
    c.ok(attach_disk("vm1", "root"));
    c.ok(update("vm1", |asked| asked.initrd = Some("initramfs".into())));
    let fault = c.fault(update("vm1", |asked| asked.kernel = Some(String::new())));
    assert_eq!(fault.field, "initrd");
    c.ok(update("vm1", |asked| {
        (asked.kernel, asked.initrd) = (Some(String::new()), Some(String::new()));
    }));
    // The VM cannot boot without its disk, but its settings can still change.
    c.ok(detach_disk("vm1", "root"));
    c.ok(update("vm1", |asked| asked.vcpus = 2));
    c.ok(update("vm1", |asked| asked.kernel = Some("probe".into())));
    c.ok(start("vm1"));
    c.run("vm1", "host1");
    let told = desired(&c.state, "host1").vms.remove(0).spec.unwrap();
    assert_eq!(
        (told.kernel.as_str(), told.initrd.as_str(), told.vcpus),
        ("probe", "", 2)
    );
}

#[test]
fn balloon_target_is_checked_against_the_new_memory_size() {
    let mut c = stopped();
    for (memory_mib, asked_mib, target_mib) in [
        (512, Some(384), 384),
        (512, None, 384),
        (640, Some(384), 384),
        (768, None, 0),
        (0, Some(64), 64),
        (0, Some(0), 0),
    ] {
        c.ok(update("vm1", |asked| {
            (asked.memory_mib, asked.memory_target_mib) = (memory_mib, asked_mib);
        }));
        assert_eq!(
            spec(&c).memory_target_mib,
            target_mib,
            "{memory_mib}, {asked_mib:?}"
        );
    }
}

#[test]
fn the_instance_id_changes_only_if_cloud_init_must_run_again() {
    let cases: [(Change, bool); 7] = [
        (|asked| cloud(asked).user_data = SECRET.into(), false),
        (|asked| cloud(asked).hostname = "web".into(), false),
        (|asked| asked.cmdline = Some("quiet".into()), false),
        (|asked| cloud(asked).ssh_keys = vec![KEY.into()], true),
        (|asked| cloud(asked).network_config = "version: 2\n".into(), true),
        (|asked| cloud(asked).user_data = b"#!/bin/sh\n".to_vec(), true),
        (
            |asked| asked.cloud_init.get_or_insert_default().clear_user_data = true,
            true,
        ),
    ];
    let mut c = stopped();
    let mut seen = vec![instance_id(&mut c).unwrap()];
    for (change, is_new) in cases {
        c.ok(update("vm1", change));
        let id = instance_id(&mut c).unwrap();
        assert_eq!(!seen.contains(&id), is_new, "{id}");
        seen.push(id);
    }
    let kept = CloudInit {
        hostname: "web".into(),
        ssh_keys: vec![KEY.into()],
        network_config: "version: 2\n".into(),
        ..CloudInit::default()
    };
    assert_eq!(spec(&c).cloud_init, Some(kept));
    c.ok(update("vm1", |asked| asked.clear_cloud_init = true));
    assert_eq!(instance_id(&mut c), None);
    c.ok(update("vm1", |asked| {
        asked.cloud_init = Some(CloudInitChange::default())
    }));
    assert!(!seen.contains(&instance_id(&mut c).unwrap()));
}

#[test]
fn if_match_guards_every_setting() {
    let changes: [Change; 6] = [
        |asked| asked.priority = 1,
        |asked| asked.memory_target_mib = Some(64),
        |asked| asked.cmdline = Some("quiet".into()),
        |asked| cloud(asked).hostname = "web".into(),
        |asked| cloud(asked).user_data = b"#!/bin/sh\n".to_vec(),
        |asked| asked.clear_cloud_init = true,
    ];
    let mut c = stopped();
    for change in changes {
        let read = revision(&c.state, "vm/vm1").unwrap();
        if_match(&mut c, &read, update("vm1", change)).unwrap();
        let before = spec(&c);
        assert_eq!(
            if_match(&mut c, &read, update("vm1", online_settings)),
            Err(Code::Changed)
        );
        assert_eq!(spec(&c), before);
    }
}

#[test]
fn user_data_does_not_leak_into_logs_or_responses() {
    let mut c = stopped();
    let set = |data: &str| update("vm1", |asked| cloud(asked).user_data = data.into());
    c.apply_as("r1", set("password: swordfish")).unwrap_err();
    let kind = set("#!/bin/sh\necho swordfish\n");
    let shown = format!("{kind:?}");
    assert!(
        !shown.contains("swordfish") && !shown.contains("115, 119, 111"),
        "{shown}"
    );
    c.apply_as("r2", kind).unwrap();
    // Search the encoded state, which includes the events, the audit log and the stored responses.
    let state = c.state.encode();
    assert_eq!(state.windows(9).filter(|at| *at == b"swordfish").count(), 1);
}

#[test]
fn cloud_init_data_may_shrink_but_not_grow_in_a_full_cluster() {
    let mut c = stopped();
    c.ok(create("vm2"));
    // Fill the cluster's cloud-init size limit with one oversized VM instead of thousands of VMs.
    let mut full = StateSnapshot::decode(c.state.encode().as_slice()).unwrap();
    full.vms[1].spec.as_mut().unwrap().cloud_init = Some(CloudInit {
        user_data: vec![b'#'; CLOUD_CLUSTER_BYTES_MAX - USER_DATA_BYTES_MAX / 2],
        ..CloudInit::default()
    });
    c.state = State::decode(&full.encode_to_vec()).unwrap();
    let script = |bytes: usize| {
        update("vm1", |asked| {
            cloud(asked).user_data = "#!".repeat(bytes / 2).into_bytes()
        })
    };
    c.ok(script(USER_DATA_BYTES_MAX / 2));
    let fault = c.apply(script(USER_DATA_BYTES_MAX / 2 + 2)).unwrap_err();
    assert_eq!(
        (fault.code, fault.field.as_str()),
        (Code::InvalidArgument, "cloud_init")
    );
    c.ok(script(100));
}
