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
    (3, "vm set vm1 --no-autostart"),
    (3, "network create net --nat"),
    (5, "vm set vm1 --protect"),
    (5, "vm set vm1 --no-protect"),
    (5, "vm snapshot restore vm1 s1 --disks-only"),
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
        let is_newer = sample.level > released_level();
        let method = format!("Controller/{}", sample.root);
        let answer = client.send_encoded(follower, &method, sample.bytes);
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
    assert!(requests.iter().any(|sample| sample.level > released_level()));
    for together in requests.chunks(16) {
        std::thread::scope(|scope| {
            for sample in together {
                scope.spawn(|| check(sample));
            }
        });
    }
}

/// Registers a host without an agent, because a VM can be created only if a host has its kernel.
pub(super) fn register_image(cluster: &Cluster) {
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
