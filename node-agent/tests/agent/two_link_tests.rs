//! Tests of a host and a controller with two addresses. A proxy simulates each link.

use std::net::{SocketAddr, TcpListener};

use drover_capabilities::{Cable, reserved_addr};
use drover_proto::v1::*;

use crate::fake_fleet::Call;
use crate::world::World;

async fn until_reported(world: &World, lost: LostLink) {
    let reported = world.fleet.until(lost.as_str_name(), |call| match call {
        Call::Links(report) => (report.controllers.first()?.lost() == lost).then_some(()),
        _ => None,
    });
    reported.await;
}

pub async fn heartbeats_continue_without_the_first_link_also_after_a_restart() {
    let mut world = World::new().await;
    let (first, cable) = (reserved_addr(), Cable::default());
    let second = SocketAddr::from(([127, 0, 0, 2], first.port()));
    let controller = std::mem::replace(&mut world.config.controllers[0], first);
    cable.forward(TcpListener::bind(first).unwrap(), controller);
    Cable::default().forward(TcpListener::bind(second).unwrap(), controller);
    world.config.second_ip = Some([127, 0, 0, 4].into());
    world.fleet.say(|script| {
        script.second_ips = vec![ControllerSecondIp {
            addr: first.to_string(),
            second_ip: second.ip().to_string(),
        }];
    });

    let agent = world.agent().await;
    let registered = world.fleet.until("a registration", |call| match call {
        Call::Register(spec) => Some(spec.second_ip.clone()),
        _ => None,
    });
    assert_eq!(registered.await, "127.0.0.4");
    std::net::TcpStream::connect(("127.0.0.4", agent.addr().port())).unwrap();
    until_reported(&world, LostLink::Unspecified).await;
    cable.set_cut(true);
    until_reported(&world, LostLink::First).await;

    drop(agent);
    let _agent = world.agent().await;
    world.fleet.say(|_| {});
    world.fleet.until_heartbeats(3).await;
}
