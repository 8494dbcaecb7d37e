//! While the feature level is held, upgraded controllers can return to the released program.

use drover_chaos_cluster::machine::CLUSTER_NEEDS;
use drover_proto::v1::{Network, NetworkKind};

use super::*;

fn set_feature_level(cluster: &Cluster, value: &str) {
    let output = cluster
        .ctl()
        .args(["cluster", "set", "--feature-level", value])
        .output();
    let output = output.expect("ctl starts");
    assert!(output.status.success(), "{output:?}");
}

/// Fails unless all controllers support the newest level, and the cluster stays at the released one.
fn assert_held(cluster: &Cluster) {
    let status = await_some("all controllers to report their level", || {
        match cluster.client.cluster() {
            Ok(status) if status.supported_feature_level == FEATURE_LEVEL => Ok(status),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(
        status.feature_level_held && status.feature_level == released_level(),
        "{status:?}"
    );
}

#[test]
fn controllers_without_hosts_keep_their_state_through_a_rollback() {
    if !require(&CLUSTER_NEEDS) {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, 0);
    set_feature_level(&cluster, "hold");
    let mut names = Vec::new();
    let mut create_networks = |cluster: &Cluster| {
        for _ in 0..SNAPSHOT_EVERY / 2 {
            let network = Network {
                name: format!("net{:02}", names.len()),
                kind: NetworkKind::Bridge.into(),
                ..Network::default()
            };
            names.push(cluster.client.create_network(&network).expect("it is new").name);
        }
        assert_eq!(
            Vec::from_iter(scratch::ctl(cluster, "network list -q").lines()),
            names
        );
    };
    create_networks(&cluster);
    for programs in [&own, &released, &own] {
        install_controllers(&mut cluster, programs, CONTROLLERS, &mut create_networks);
    }
    assert_held(&cluster);
    set_feature_level(&cluster, "auto");
    await_newest_level(&cluster.client);
    cluster.await_controllers();
}

#[test]
fn controllers_are_rolled_back_while_the_feature_level_is_held() {
    if !can_run_guests() {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, HOSTS);
    let mut console = boot(&cluster, 1, STEADY);
    set_feature_level(&cluster, "hold");
    let mut migrate = |cluster: &Cluster| move_on(cluster, std::slice::from_mut(&mut console));

    install_controllers(&mut cluster, &own, CONTROLLERS, &mut migrate);
    for host in 0..HOSTS {
        cluster.kill_agent(host);
        cluster.start_agent(host);
    }
    cluster.await_ready();
    let spec = probe_spec(OTHER, "", 64, 1, STEADY);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(OTHER);
    assert_held(&cluster);
    assert_newer_commands_are_refused(&cluster);

    install_controllers(&mut cluster, &released, CONTROLLERS, &mut migrate);
    cluster.await_runs_exactly_once(OTHER);

    install_controllers(&mut cluster, &own, CONTROLLERS, &mut migrate);
    assert_held(&cluster);
    assert_newer_commands_are_refused(&cluster);
    set_feature_level(&cluster, "auto");
    await_newest_level(&cluster.client);
    assert_sound_at_the_end(&cluster, &mut console);
}
