//! A released leader never gets a field that it would drop.

use drover_chaos_cluster::cluster::{CLUSTER_ID, controller_addrs};
use drover_chaos_cluster::machine::CLUSTER_NEEDS;
use drover_interfaces::{Sample, samples};
use drover_pki::{Credentials, IdentityKind};
use drover_proto::unary::Payload;
use drover_proto::v1;

use super::*;

/// Commands of `ctl`, and the feature level of their last option.
const OPTIONS: &[(u32, &str)] = &[
    (1, "vm create vm2 --image probe --label a=b"),
    (1, "vm create vm2 --image probe --priority high"),
    (1, "vm create vm2 --image probe --apart vm1"),
    (2, "vm create vm2 --disk root --boot uefi"),
    (2, "vm create vm2 --image probe --boot-order disk"),
    (2, "vm create vm2 --image probe --boot-once disk"),
    (2, "vm create vm2 --image probe --cdrom cd"),
    (3, "vm create vm2 --image probe --boot-order network"),
    (3, "vm create vm2 --image probe --autostart"),
    (3, "vm create vm2 --image probe --max-vcpus 4"),
    (3, "vm create vm2 --image probe --allow-postcopy"),
    (3, "vm set vm1 --no-autostart"),
    (3, "vm set vm1 --no-postcopy"),
    (3, "vm set vm1 --boot-disk root"),
    (3, "vm set vm1 --no-max-vcpus"),
    (3, "vm set vm1 --guest-agent off"),
    (3, "vm set vm1 --boot-once network"),
    (3, "vm snapshot create vm1 --no-wait --disks-only"),
    (3, "vm connect vm1 22 --tcp"),
    (5, "vm set vm1 --protect"),
    (5, "vm set vm1 --no-protect"),
    (5, "vm snapshot restore vm1 s1 --disks-only"),
    (1, "network create net --allow-vlan-tags"),
    (1, "network create net --allow-dhcp-server"),
    (1, "network create net --bridge br0 --vlan 7"),
    (1, "network create net --nat --no-isolate"),
    (3, "network create net --nat"),
    (3, "network create net --nat --isolate"),
    (3, "network create net --nat --floating-address 192.0.2.9"),
    (3, "network set net --no-isolate"),
    (3, "network set net --reachable 192.0.2.0/24"),
    (3, "network set net --no-resolve-names"),
    (3, "host drain host1 --with-data"),
    (3, "host remove host1 --keep-record"),
    (3, "host remove host1 --abandon-data"),
    (2, "migrate vm1 host1 --dry-run --pool fast"),
    (3, "volume create data --size 1G --team team=web"),
    (
        3,
        "pool add ceph --ceph /c --keyring /k --rbd-pool vms --namespace a",
    ),
    (
        3,
        "pool add ceph --ceph /c --keyring /k --rbd-pool vms --data-pool a",
    ),
];

fn assert_ctl_refuses_newer_options(cluster: &Cluster) {
    let mistake = |(level, line): &(u32, &str)| {
        let output = cluster.ctl().args(line.split(' ')).output().expect("ctl starts");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let is_refused = stderr.contains("needs feature level") && !output.status.success();
        (is_refused != (*level > released_level()) || stderr.contains("try '--help'"))
            .then(|| format!("{line}: {stderr}"))
    };
    assert_eq!(Vec::from_iter(OPTIONS.iter().filter_map(mistake)), [""; 0]);
}

fn assert_follower_refuses_newer_fields(client: &Client, follower: usize) {
    let check = |sample: &Sample| {
        // A rule for its value gives this field level 3 in a request.
        let level = if sample.path == "volume.kept_for" {
            3
        } else {
            sample.level
        };
        let is_newer = level > released_level();
        let method = format!("Controller/{}", sample.root);
        let answer = await_some("the follower's answer", || {
            match client.send_encoded(follower, &method, sample.bytes) {
                // At level 0 a refusal comes only a second before the call's time limit.
                Err(fault) if is_newer && fault.code == Code::NoLeader => Err(format!("{sample:?}: {fault}")),
                answer => Ok(answer),
            }
        });
        let is_refused = answer.as_ref().is_err_and(|fault| {
            fault.code == Code::ProtocolVersion && fault.message.contains("needs feature level")
        });
        assert_eq!(is_refused, is_newer, "{sample:?}: {answer:?}");
    };
    // The follower serves connections to guests itself, and users may not call `NoteImport`.
    let is_forwarded = |sample: &&Sample| {
        !sample.is_hint && !["Command", "ConnectPort", "NoteImport"].contains(&sample.root)
    };
    let requests = Vec::from_iter(samples().iter().filter(is_forwarded));
    assert!(requests.iter().any(|sample| sample.path == "keep_record"));
    // At level 0 each refusal takes seconds.
    for together in requests.chunks(16) {
        std::thread::scope(|scope| {
            for sample in together {
                scope.spawn(|| check(sample));
            }
        });
    }
}

/// Registers a host without an agent, because a VM can be created only if a host has its kernel.
fn register_image(cluster: &Cluster) {
    let spec = v1::HostSpec {
        name: "absent".into(),
        agent_addr: "127.0.0.1:1".into(),
        migration_ip: "127.0.0.1".into(),
        capacity: Some(v1::HostCapacity {
            cpus: 2,
            memory_mib: 1_024,
        }),
        device_model: 10,
        images: vec![v1::Image {
            name: "probe".into(),
            kind: "elf-pvh".into(),
            ..Default::default()
        }],
        boot_id: "boot-1".into(),
        ..Default::default()
    };
    let files = cluster
        .issue(IdentityKind::Host, &spec.name)
        .expect("a certificate");
    let credentials = Credentials::load(&files, CLUSTER_ID).expect("its files are valid");
    let host = Client::new(&credentials, &controller_addrs()).expect("a client");
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    let answer = host.send_encoded(cluster.leader(), "Fleet/RegisterHost", &request.to_wire());
    answer.expect("the host is registered");
}

#[test]
fn a_cluster_without_hosts_refuses_exactly_the_fields_above_its_level() {
    if !require(&CLUSTER_NEEDS) {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, 0);
    register_image(&cluster);
    let spec = probe_spec(VM, "", 64, 1, STEADY);
    cluster.client.create_vm(&spec, false).expect("the VM is created");
    assert_ctl_refuses_newer_options(&cluster);

    cluster.use_programs(&own);
    let follower = next(cluster.leader());
    cluster.kill_controller(follower);
    cluster.start_controller(follower);
    await_some("the follower to answer", || {
        cluster
            .client
            .cluster_at(follower)
            .map_err(|fault| fault.to_string())
    });
    assert_follower_refuses_newer_fields(&cluster.client, follower);
}
