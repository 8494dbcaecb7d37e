//! Tests adding, validating and removing Ceph pools.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{AddPoolRequest, HostSpec, RaiseFeatureLevel, RemovePoolRequest};
use drover_state::levels::{CEPH_LAYOUTS, FEATURE_LEVEL, level_of};
use drover_state::{State, desired};

use crate::common::*;

pub fn add(change: impl FnOnce(&mut AddPoolRequest)) -> Kind {
    let mut request = AddPoolRequest {
        name: "ceph1".into(),
        conf: "/etc/ceph/ceph.conf".into(),
        rbd_pool: "vms".into(),
        keyring: "/etc/ceph/keyring".into(),
        ..AddPoolRequest::default()
    };
    change(&mut request);
    Kind::AddPool(request)
}

pub fn remove(name: &str) -> Kind {
    Kind::RemovePool(RemovePoolRequest {
        request_id: String::new(),
        name: name.into(),
    })
}

fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
    c
}

#[test]
fn a_pool_is_stored_and_sent_to_hosts() {
    let mut c = cluster();
    c.ok(add(|pool| pool.user = "client.drover".into()));
    assert_eq!(desired(&c.state, "host1").ceph_pools[0].user, "drover");
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    assert_eq!(c.refused(add(|_| {})), Code::PoolExists);
}

#[test]
fn a_pool_with_a_namespace_or_a_data_pool_is_hidden_from_older_agents() {
    let mut c = cluster();
    let with_data_pool = add(|pool| pool.data_pool = "bulk".into());
    assert_eq!(
        (level_of(&add(|_| {})), level_of(&with_data_pool)),
        (2, CEPH_LAYOUTS)
    );
    c.ok(with_data_pool);
    assert_eq!(c.fault(add(|pool| pool.name = "ceph2".into())).field, "namespace");
    c.ok(add(|pool| {
        (pool.name, pool.namespace) = ("ceph2".into(), "team".into())
    }));
    let desired = desired(&c.state, "host1");
    assert_eq!((desired.ceph_pools.len(), desired.all_ceph_pools().len()), (0, 2));
}

#[test]
fn bad_settings_are_refused_with_their_field() {
    let mut c = cluster();
    for (field, kind) in [
        ("name", add(|pool| pool.name = "default".into())),
        ("name", add(|pool| pool.name = "A".into())),
        ("conf", add(|pool| pool.conf = "ceph.conf".into())),
        ("keyring", add(|pool| pool.keyring = "/a,/b".into())),
        ("rbd_pool", add(|pool| pool.rbd_pool.clear())),
        ("namespace", add(|pool| pool.namespace = "a/b".into())),
        ("data_pool", add(|pool| pool.data_pool = "a b".into())),
        ("user", add(|pool| pool.user = "client.".into())),
    ] {
        assert_eq!(c.fault(kind).field, field);
    }
    assert_eq!(c.refused(remove("default")), Code::PoolNotFound);
}

#[test]
fn only_an_empty_pool_can_be_removed_and_then_rejects_new_volumes() {
    let mut c = cluster();
    c.ok(add(|_| {}));
    let offer = || {
        Kind::RegisterHost(HostSpec {
            pools: vec!["ceph1".into()],
            ..host_spec("host1")
        })
    };
    c.ok(offer());
    c.ok(remove("ceph1"));
    assert_eq!(
        c.refused(create_volume("data", "ceph1", 1 << 20)),
        Code::PoolNotFound
    );
    c.ok(add(|_| {}));
    c.ok(offer());
    c.ok(create_volume("data", "ceph1", 1 << 20));
    assert_eq!(c.refused(remove("ceph1")), Code::PoolInUse);
}
