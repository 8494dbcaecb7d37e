//! Tests the old and new values in audit records.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ChangeList, ChangeUserRequest, CreateUserRequest, InitCluster, ListAuditRequest, PlacementRule,
    PlacementRuleKind, RaiseFeatureLevel, RenameVmRequest, RestartPolicy, Role, RoleBinding,
    SetHostBmcRequest, User, VmPriority,
};
use drover_state::access::list_audit;
use drover_state::levels::AUDIT_VALUES;
use drover_state::limits::AUDIT_CHANGES_BYTES_MAX;
use prost::Message;

use crate::common::*;

fn cluster(level: u32) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::InitCluster(InitCluster {
        cluster_id: "dev".into(),
        settings: None,
    }));
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(create("vm1"));
    c
}

fn newest(c: &Cluster) -> Option<ChangeList> {
    let mut records = list_audit(&c.state, &ListAuditRequest::default()).records;
    records.remove(0).changes
}

/// Applies the command, and returns the changes in its record.
fn changes(c: &mut Cluster, kind: Kind) -> Vec<String> {
    c.ok(kind);
    let fields = newest(c).unwrap().fields.into_iter();
    let texts = fields.map(|change| {
        let [old, new] = [change.old_value, change.new_value].map(|value| value.unwrap_or("-".into()));
        format!("{} {}: {old} -> {new}", change.subject, change.field)
    });
    texts.collect()
}

fn has(changes: &[String], wanted: &str) -> bool {
    changes.iter().any(|change| change == wanted)
}

fn failover_off() -> Kind {
    update("vm1", |asked| {
        asked.set_restart(RestartPolicy::Never);
        asked.set_priority(VmPriority::High);
        asked.set_labels = vec!["env=prod".into()];
    })
}

#[test]
fn record_has_the_old_and_new_values() {
    let mut c = cluster(AUDIT_VALUES);
    let created = changes(&mut c, highly_available(create("vm2")));
    assert!(has(&created, "vm/vm2 memory_mib: - -> 256"), "{created:?}");
    c.ok(update("vm1", |asked| asked.set_restart(RestartPolicy::OnFailure)));
    assert_eq!(
        changes(&mut c, failover_off()),
        [
            "vm/vm1 restart: on-failure -> never",
            "vm/vm1 priority: normal -> high",
            "vm/vm1 labels:  -> env=prod"
        ]
    );
}

#[test]
fn change_of_nothing_says_so() {
    let mut c = cluster(AUDIT_VALUES);
    c.ok(failover_off());
    assert!(!newest(&c).unwrap().unchanged);
    c.apply_as("r1", failover_off()).unwrap();
    let unchanged = ChangeList {
        unchanged: true,
        ..ChangeList::default()
    };
    assert_eq!(newest(&c), Some(unchanged));
    c.refused(start("vm9"));
    assert_eq!(newest(&c), None);
}

#[test]
fn rename_is_one_change() {
    let mut c = cluster(AUDIT_VALUES);
    c.ok(stop("vm1"));
    let rename = Kind::RenameVm(RenameVmRequest {
        name: "vm1".into(),
        new_name: "web".into(),
        ..Default::default()
    });
    assert_eq!(changes(&mut c, rename), ["vm/vm1 name: vm1 -> web"]);
}

#[test]
fn secrets_are_hidden_but_their_changes_are_recorded() {
    let mut c = cluster(AUDIT_VALUES);
    let hash = |salt: &str| format!("$argon2id$v=19$m=19456,t=2,p=1${salt}$aGFzaGhhc2g");
    let user = User {
        name: "ann".into(),
        roles: vec![RoleBinding {
            role: Role::Operator.into(),
            vms: "team=web".into(),
        }],
        password_hash: hash("c2FsdHNhbHQ"),
        ..User::default()
    };
    let create = Kind::CreateUser(CreateUserRequest {
        user: Some(user),
        ..Default::default()
    });
    let created = changes(&mut c, create);
    assert!(
        has(&created, "user/ann roles: - -> {role=operator vms=team=web}"),
        "{created:?}"
    );
    let change = Kind::ChangeUser(ChangeUserRequest {
        name: "ann".into(),
        password: Some(String::new()),
        password_hash: hash("b3RoZXJzYWx0"),
        ..Default::default()
    });
    assert_eq!(
        changes(&mut c, change),
        ["user/ann password: (hidden) -> (hidden)"]
    );
    let bmc = Kind::SetHostBmc(SetHostBmcRequest {
        name: "host1".into(),
        url: "https://bmc1.example/redfish/v1/Systems/1".into(),
        user: "root".into(),
        password: "swordfish".into(),
        ..Default::default()
    });
    let set = changes(&mut c, bmc);
    assert!(has(&set, "bmc/host1 password: - -> (hidden)"), "{set:?}");
    let log = format!("{:?}", list_audit(&c.state, &ListAuditRequest::default()));
    assert!(!log.contains("argon2") && !log.contains("swordfish"), "{log}");
}

#[test]
fn large_change_is_cut_and_counted() {
    let mut c = cluster(AUDIT_VALUES);
    let fill = |letter: &str| {
        update("vm1", |asked| {
            asked.note = Some(letter.repeat(300));
            asked.cmdline = Some(letter.repeat(300));
            asked.set_labels = (0..8)
                .map(|key| format!("k{key}={}", letter.repeat(40)))
                .collect();
            let rule = |number| PlacementRule {
                kind: PlacementRuleKind::AntiAffinity.into(),
                name: format!("{}{number}", letter.repeat(40)),
                preferred: true,
            };
            (asked.clear_rules, asked.rules) = (true, (0..8).map(rule).collect());
        })
    };
    c.ok(fill("a"));
    c.ok(fill("b"));
    let list = newest(&c).unwrap();
    assert_eq!((list.fields.len(), list.omitted), (3, 1), "{list:?}");
    assert!(list.encoded_len() <= AUDIT_CHANGES_BYTES_MAX);
}

#[test]
fn records_have_no_values_below_their_feature_level() {
    let mut c = cluster(AUDIT_VALUES - 1);
    c.ok(failover_off());
    assert_eq!(newest(&c), None);
}
