//! While the feature level is held, upgraded controllers can return to the released program.

use drover_proto::v1::ListUsersRequest;

use super::*;

fn set_feature_level(cluster: &Cluster, value: &str) {
    let output = cluster
        .ctl()
        .args(["cluster", "set", "--feature-level", value])
        .output();
    let output = output.expect("ctl starts");
    assert!(output.status.success(), "{output:?}");
}

/// Replaces each controller's program, with enough entries in between for snapshots.
fn install(cluster: &mut Cluster, console: &mut Console, programs: &Path) {
    cluster.use_programs(programs);
    for controller in 0..CONTROLLERS {
        cluster.kill_controller(controller);
        cluster.start_controller(controller);
        await_some("the controller to answer", || {
            cluster
                .client
                .cluster_at(controller)
                .map_err(|fault| fault.to_string())
        });
        cluster.await_ready();
        move_on(cluster, std::slice::from_mut(console));
    }
}

/// Fails unless all controllers support the newest level, and the cluster stays below it.
fn assert_held(cluster: &Cluster) {
    let status = await_some("all controllers to report their level", || {
        match cluster.client.cluster() {
            Ok(status) if status.supported_feature_level == FEATURE_LEVEL => Ok(status),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(
        status.feature_level_held && status.feature_level < FEATURE_LEVEL,
        "{status:?}"
    );
    assert_newer_commands_are_refused(cluster);
}

#[test]
fn controllers_are_rolled_back_while_the_feature_level_is_held() {
    if !can_run_guests() {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released);
    let users = cluster
        .client
        .call(&ListUsersRequest::default(), |mut client, request| async move {
            client.list_users(request).await
        });
    if users.is_err() {
        // The first release cannot store a hold, and `ctl` must not pretend otherwise.
        let held = cluster
            .ctl()
            .args(["cluster", "set", "--feature-level", "hold"])
            .output();
        return assert!(!held.expect("ctl starts").status.success());
    }
    let mut console = boot(&cluster, 1, STEADY);
    set_feature_level(&cluster, "hold");

    install(&mut cluster, &mut console, &own);
    for host in 0..HOSTS {
        cluster.kill_agent(host);
        cluster.start_agent(host);
    }
    cluster.await_ready();
    let spec = probe_spec(OTHER, "", 64, 1, STEADY);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(OTHER);
    assert_held(&cluster);

    install(&mut cluster, &mut console, &released);
    cluster.await_runs_exactly_once(OTHER);

    install(&mut cluster, &mut console, &own);
    assert_held(&cluster);
    set_feature_level(&cluster, "auto");
    await_newest_level(&cluster.client);
    assert_sound_at_the_end(&cluster, &mut console);
}
