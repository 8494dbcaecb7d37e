//! Tests how the agent reports updates and carries out orders, with the real update service.

use drover_node_agent::Agent;
use drover_node_agent::host::hardware::boot_id;
use drover_proto::maintenance::FEATURE_LEVEL;
use drover_proto::v1::*;
use nix::sys::signal::Signal;

use crate::fake_fleet::Call;
use crate::update_service::UpdateService;
use crate::vm_tests::started;
use crate::world::World;

async fn world_with_service() -> (World, UpdateService) {
    let (mut world, service) = (World::new().await, UpdateService::start());
    world.config.update_socket = Some(service.path("socket"));
    world.fleet.say(|script| script.feature_level = FEATURE_LEVEL);
    (world, service)
}

/// The order `1-1` is being installed, and ends when `hold-install` is removed.
async fn during_installation() -> (World, UpdateService, Agent) {
    let (world, service) = world_with_service().await;
    service.write("hold-install", "");
    order(&world, "1-1", UpdateAction::Install);
    let agent = world.agent().await;
    service.until_called("install").await;
    (world, service, agent)
}

fn order(world: &World, id: &str, action: UpdateAction) {
    let order = UpdateOrder {
        id: id.into(),
        action: action.into(),
        boot_id: boot_id().unwrap(),
        with_drover: action == UpdateAction::Download,
    };
    world
        .fleet
        .say(|script| script.desired.update_order = Some(order));
}

fn reports(world: &World) -> Vec<ReportUpdatesRequest> {
    let reports = world.fleet.calls().into_iter().filter_map(|call| match call {
        Call::Updates(report) => Some(report),
        _ => None,
    });
    reports.collect()
}

async fn until_report(world: &World, wanted: impl Fn(&ReportUpdatesRequest) -> bool) -> ReportUpdatesRequest {
    let found = world.fleet.until("a report of updates", |call| match call {
        Call::Updates(report) if wanted(report) => Some(report.clone()),
        _ => None,
    });
    found.await
}

/// Waits for the result of an order, and returns it with the number of packages in the same report.
async fn until_result(world: &World, id: &str) -> (UpdateResult, Option<u32>) {
    let has_result =
        |report: &ReportUpdatesRequest| report.result.as_ref().is_some_and(|result| result.order == id);
    let report = until_report(world, has_result).await;
    (
        report.result.unwrap(),
        report.updates.map(|updates| updates.packages),
    )
}

pub async fn updates_are_reported_from_their_feature_level_and_after_each_registration() {
    let (world, service) = world_with_service().await;
    world.fleet.say(|script| script.feature_level = FEATURE_LEVEL - 1);
    let _agent = world.agent().await;
    service.until_called("check").await;
    service.until_instances(0).await;
    world.fleet.say(|_| {});
    world.fleet.until_heartbeats(3).await;
    assert_eq!(reports(&world), []);

    world.fleet.say(|script| script.feature_level = FEATURE_LEVEL);
    let report = until_report(&world, |_| true).await;
    let updates = report.updates.clone().unwrap();
    assert_eq!((updates.packages, updates.drover_packages), (3, 1));
    assert!(!updates.kernel.is_empty() && report.boot_id == boot_id().unwrap());
    world.fleet.forget_calls();
    world.fleet.say(|script| script.unknown_host = true);
    assert_eq!(until_report(&world, |_| true).await, report);
}

pub async fn order_cancels_a_hung_check() {
    let (world, service) = world_with_service().await;
    service.write("hold-check", "");
    let _agent = world.agent().await;
    service.until_called("check").await;
    until_report(&world, |report| report.updates.is_some()).await;
    service.write("pending", "5");
    order(&world, "1-1", UpdateAction::Download);
    let (result, packages) = until_result(&world, "1-1").await;
    assert_eq!((result.failed, packages), (false, Some(5)));
    assert_eq!(service.calls("download --with-drover"), 1);
}

pub async fn installation_survives_an_agent_restart_and_runs_once() {
    let (world, service, agent) = during_installation().await;
    drop(agent);
    let _agent = world.agent().await;
    service.until_instances(2).await;
    service.remove("hold-install");
    let (result, packages) = until_result(&world, "1-1").await;
    assert_eq!((result.failed, packages), (false, Some(0)));
    assert_eq!(service.calls("install"), 1);
}

pub async fn result_is_repeated_until_a_controller_answers() {
    let (world, service, _agent) = during_installation().await;
    world.fleet.say(|script| script.mute = true);
    service.remove("hold-install");
    service.until_instances(0).await;
    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    world.fleet.say(|script| script.mute = false);
    assert!(!until_result(&world, "1-1").await.0.failed);
}

pub async fn order_runs_again_after_a_crash_of_the_service() {
    let (world, service, _agent) = during_installation().await;
    service.signal_newest(Signal::SIGKILL);
    service.remove("hold-install");
    assert!(!until_result(&world, "1-1").await.0.failed);
    assert_eq!(service.calls("install"), 2);
}

pub async fn reboot_is_dropped_if_withdrawn_and_its_success_is_not_reported() {
    let (world, service, _agent) = during_installation().await;
    service.until_instances(1).await;
    order(&world, "1-2", UpdateAction::Reboot);
    service.until_instances(2).await;
    // An unknown action ends the wait for the lock, and its result shows that the agent has seen the change.
    order(&world, "1-3", UpdateAction::Unspecified);
    assert!(until_result(&world, "1-3").await.0.failed);
    service.remove("hold-install");
    service.until_instances(0).await;
    assert_eq!(service.calls("reboot"), 0);

    order(&world, "1-4", UpdateAction::Reboot);
    service.until_called("reboot").await;
    service.until_instances(0).await;
    world.fleet.say(|_| {});
    world.fleet.until_heartbeats(3).await;
    let mut results = reports(&world).into_iter().filter_map(|report| report.result);
    assert!(results.all(|result| result.order == "1-3"));
}

pub async fn unconfirmed_or_stored_order_is_not_carried_out() {
    let (world, service) = world_with_service().await;
    world.fleet.say(|script| script.confirmed_revision = 1_000);
    order(&world, "1-1", UpdateAction::Reboot);
    let agent = world.agent().await;
    service.until_called("check").await;
    world.fleet.until_heartbeats(5).await;
    drop(agent);

    world.fleet.say(|script| script.mute = true);
    service.until_instances(0).await;
    assert_eq!(service.calls("reboot"), 0);
    service.remove("calls");
    let _agent = world.agent().await;
    service.until_called("check").await;
    assert_eq!(service.calls("reboot"), 0);
    world
        .fleet
        .say(|script| (script.mute, script.confirmed_revision) = (false, 0));
    service.until_called("reboot").await;
}

pub async fn agent_with_a_vm_refuses_to_reboot() {
    let (world, service) = world_with_service().await;
    world.fleet.say(started);
    let _agent = world.agent().await;
    world.until_state("e1-start", VmmState::Running).await;
    order(&world, "1-1", UpdateAction::Reboot);
    let (result, _) = until_result(&world, "1-1").await;
    assert!(
        result.failed && result.output.contains("still has VMs"),
        "{result:?}"
    );
    assert_eq!(service.calls("reboot"), 0);
}

pub async fn order_without_a_service_fails_with_a_remedy() {
    for socket in [None, Some("missing")] {
        let mut world = World::new().await;
        world.config.update_socket = socket.map(|name| world.dir.path().join(name));
        world.fleet.say(|script| script.feature_level = FEATURE_LEVEL);
        order(&world, "1-1", UpdateAction::Download);
        let _agent = world.agent().await;
        let (result, _) = until_result(&world, "1-1").await;
        assert!(result.failed && result.output.contains("systemctl start drover-update.socket"));
        assert!(reports(&world).iter().all(|report| report.updates.is_none()));
    }
}
