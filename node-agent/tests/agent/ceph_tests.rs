//! Tests of the leader's calls to Ceph and of the managed Ceph's files, as far as they need no Ceph.

use std::fs;

use drover_pki::IdentityKind;
use drover_proto::ceph::CLIENT_KEYRING;
use drover_proto::v1::{CallCephRequest, CephAction, CephClient};
use drover_proto::{ApiError, Code};

use crate::backup_tests::until;
use crate::fleet_tests::console_as;
use crate::nic_tests::ip;
use crate::world::World;

fn locate(addresses: &[&str]) -> CallCephRequest {
    CallCephRequest {
        action: CephAction::Locate.into(),
        addresses: addresses.iter().copied().map(str::to_owned).collect(),
        ..CallCephRequest::default()
    }
}

pub async fn only_timely_changes_of_controllers_are_admitted() {
    let world = World::new().await;
    let agent = world.agent().await;
    let mut user = console_as(&world, agent.addr(), IdentityKind::User, "admin").await;
    let refusal = user.call_ceph(locate(&[])).await.unwrap_err();
    assert_eq!(ApiError::from(&refusal).code, Code::Denied);

    let mut controller = console_as(&world, agent.addr(), IdentityKind::Controller, "c9").await;
    let clock = controller.call_ceph(locate(&[])).await.unwrap().into_inner();
    let with = |change: &dyn Fn(&mut CallCephRequest)| {
        let mut request = CallCephRequest {
            action: CephAction::SetNoout.into(),
            pool: "missing".into(),
            boot_id: clock.boot_id.clone(),
            deadline_boottime_ns: clock.boottime_ns + 600_000_000_000,
            ..CallCephRequest::default()
        };
        change(&mut request);
        request
    };
    let late = with(&|call| call.deadline_boottime_ns = clock.boottime_ns);
    for (request, code) in [
        (with(&|_| {}), Code::PoolNotFound),
        (late, Code::DeadlineExceeded),
        (with(&|call| call.boot_id.push('x')), Code::DeadlineExceeded),
        (with(&|call| call.action = 99), Code::InvalidArgument),
        (with(&|call| call.pool.clear()), Code::InvalidArgument),
        (
            with(&|call| call.set_action(CephAction::Purge)),
            Code::CephConflict,
        ),
    ] {
        let refusal = controller.call_ceph(request).await.unwrap_err();
        assert_eq!(ApiError::from(&refusal).code, code, "{refusal}");
    }
}

pub async fn the_key_is_stored_only_in_the_keyring() {
    let world = World::new().await;
    let (fsid, key) = ("d407e400-0000-4000-8000-000000000001", "K".repeat(40));
    let client = CephClient {
        fsid: fsid.into(),
        monitors: vec!["127.0.0.1".into()],
        key: key.clone(),
        // The folder pool of this name takes precedence, so the agent does not connect.
        pool: "default".into(),
    };
    world.fleet.say(|script| script.desired.ceph = Some(client));
    let _agent = world.agent().await;
    let has = |file: &str, text: &str| {
        let stored = fs::read(world.config.data_dir.join(file)).unwrap_or_default();
        String::from_utf8_lossy(&stored).contains(text)
    };
    until("the keyring is written", || has(CLIENT_KEYRING, &key)).await;
    until("the desired state is stored", || has("desired.pb", fsid)).await;
    assert!(!has("desired.pb", &key));
}

/// Runs in its own network namespace.
pub async fn locate_finds_secondary_addresses_but_no_foreign_ones() {
    ip("link add storage type bridge");
    ip("link set storage up");
    ip("address add 198.51.100.1/24 dev storage");
    ip("address add 198.51.100.2/24 dev storage");
    let world = World::new().await;
    let agent = world.agent().await;
    let mut controller = console_as(&world, agent.addr(), IdentityKind::Controller, "c9").await;
    let own = ["198.51.100.1", "198.51.100.2"];
    let others = ["198.51.100.3", "2001:db8::1", "127.0.0.1", "0.0.0.0", "host1"];
    for nonlocal_bind in ["0", "1"] {
        fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", nonlocal_bind).unwrap();
        let request = locate(&[own.as_slice(), others.as_slice()].concat());
        let found = controller.call_ceph(request).await.unwrap().into_inner();
        assert_eq!(found.addresses, own);
    }
}
