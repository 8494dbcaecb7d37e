//! Races in which a request passes the leader's access check, but the caller loses access before it is applied.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, Command, Role};
use drover_proto::{Code, rpc};
use drover_state::{State, apply, into_result};
use drover_storage::RocksStore;
use prost::Message;

use super::{Teams, call, disk, spec};
use crate::recording::commands_in;

/// A command that the controller has accepted, and the state before it.
struct Accepted {
    before: State,
    command: Command,
}

impl Accepted {
    /// The error code that the command gets if `changes` are committed just before it.
    fn after(&self, changes: impl IntoIterator<Item = Kind>) -> Option<Code> {
        let mut state = self.before.clone();
        for kind in changes {
            let change = message!(Command {
                now_ms: self.command.now_ms,
                caller: "user/root",
                kind
            });
            into_result(apply(&mut state, &change).0).unwrap();
        }
        into_result(apply(&mut state, &self.command).0)
            .err()
            .map(|fault| fault.code)
    }

    fn name(&self) -> &'static str {
        self.command.kind.as_ref().unwrap().name()
    }
}

/// Stops the controller, and finds the commands of `caller` in its log.
async fn accepted(teams: &mut Teams, caller: &str) -> Vec<Accepted> {
    teams.cluster.stop(0).await;
    let store = RocksStore::open(&teams.cluster.files.home(0).join("data/raft")).unwrap();
    let (mut state, mut found) = (State::default(), Vec::new());
    for entry in commands_in(&store, u64::MAX) {
        let entry = Command::decode(entry.as_slice()).unwrap();
        let commands = match entry.kind {
            Some(Kind::Batch(batch)) => batch.commands,
            _ => vec![entry],
        };
        for command in commands {
            let before = state.clone();
            if apply(&mut state, &command).0.error.is_none() && command.caller == caller {
                found.push(Accepted { before, command });
            }
        }
    }
    found
}

fn hand_over(vm: &str) -> v1::UpdateVmRequest {
    message!(UpdateVmRequest {
        vm,
        set_labels: ["team=rival".to_owned()]
    })
}

fn give_ada(role: Role) -> v1::ChangeUserRequest {
    message!(ChangeUserRequest {
        name: "ada",
        set_roles: true,
        roles: [message!(RoleBinding { role })]
    })
}

/// Applies each of ada's commands again, after each kind of loss of her access.
pub(super) async fn assert_each_command_is_checked_again(teams: &mut Teams) {
    let mut all = accepted(teams, "user/ada").await;
    for one in &all {
        let name = one.name();
        for loss in [
            Kind::RevokeToken(message!(RevokeTokenRequest {
                id: &one.command.token
            })),
            Kind::ChangeUser(message!(ChangeUserRequest {
                name: "ada",
                disabled: true
            })),
            Kind::DeleteUser(message!(DeleteUserRequest { name: "ada" })),
        ] {
            assert_eq!(one.after([loss]), Some(Code::Unauthenticated), "{name}");
        }
        let needs_role = !name.ends_with("Token");
        let demoted = one.after([Kind::ChangeUser(give_ada(Role::Viewer))]);
        assert_eq!(demoted, needs_role.then_some(Code::Denied), "{name}");
        let needs_no_vm = matches!(
            name,
            "CreateVm"
                | "CreateVolume"
                | "DeleteVolume"
                | "RestoreFromTrash"
                | "EmptyTrash"
                | "BeginOperation"
                | "EndOperation"
        );
        if needs_role && !needs_no_vm {
            let vms = one.before.vms().filter(|vm| !vm.deleting);
            let code = one.after(vms.map(|vm| Kind::UpdateVm(hand_over(&vm.spec.as_ref().unwrap().name))));
            assert!(
                code.is_some_and(|code| code.as_str().ends_with("_not_found")),
                "{name}: {code:?}"
            );
        }
    }
    // Log entries from below feature level 3 have no authorization, so their caller is not checked again.
    for one in all.iter_mut().filter(|one| one.name() != "CreateToken") {
        one.command.authorization = None;
        let disable = message!(ChangeUserRequest {
            name: "ada",
            disabled: true
        });
        assert_eq!(one.after([Kind::ChangeUser(disable)]), None, "{}", one.name());
    }
    let names: BTreeSet<_> = all.iter().map(Accepted::name).collect();
    assert!(names.len() >= 23, "only {names:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_transfer_and_deletion_by_the_old_team_never_both_succeed() {
    let teams = Teams::start().await;
    // Both requests pass the leader's check before either is committed.
    teams.cluster.files.delay_syncs(0, Duration::from_millis(50));
    for round in 0..10 {
        let name = &format!("web-{round}");
        teams.create(spec(name)).await;
        let (handed_over, deleted) = tokio::join!(
            call::<rpc::UpdateVm>(&teams.admin, None, hand_over(name)),
            call::<rpc::DeleteVm>(&teams.ada, Some(&teams.token), message!(DeleteVmRequest { name })),
        );
        assert_eq!(teams.state().vm(name).is_some(), handed_over.is_ok());
        assert_eq!(handed_over.and(deleted).unwrap_err().code, Code::VmNotFound);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_create_vm_fails_if_its_volume_or_label_changes_owner() {
    let mut teams = Teams::start().await;
    let mut spec = spec("web-2");
    spec.disks.push(disk("tools:ro"));
    spec.labels.push("project=b".into());
    teams
        .ada::<rpc::CreateVm>(message!(CreateVmRequest { spec }))
        .await
        .unwrap();
    let create = accepted(&mut teams, "user/ada").await.remove(0);
    assert_eq!(create.after([]), None);
    assert_eq!(
        create.after([Kind::UpdateVm(hand_over("web"))]),
        Some(Code::VolumeNotFound)
    );
    let role = message!(RoleBinding {
        role: Role::Viewer,
        vms: "project=b"
    });
    let user = message!(User {
        name: "bob",
        roles: [role]
    });
    assert_eq!(
        create.after([Kind::CreateUser(message!(CreateUserRequest { user }))]),
        Some(Code::Denied)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_admin_cannot_change_others_tokens_hosts_or_controllers() {
    let mut teams = Teams::start().await;
    teams.admin::<rpc::ChangeUser>(give_ada(Role::Admin)).await;
    let (channel, shown) = (&teams.ada, Some(teams.token.as_str()));
    let token = message!(Token { user: "rival-user" });
    let created = call::<rpc::CreateToken>(channel, shown, message!(CreateTokenRequest { token })).await;
    let id = created.unwrap().token.unwrap().id;
    call::<rpc::RevokeToken>(channel, shown, message!(RevokeTokenRequest { id }))
        .await
        .unwrap();
    call::<rpc::CordonHost>(channel, shown, message!(CordonHostRequest { name: "host3" }))
        .await
        .unwrap();
    let add = message!(AddControllerRequest {
        name: "c9",
        addr: "127.0.0.1:9"
    });
    call::<rpc::AddController>(channel, shown, add).await.unwrap();
    call::<rpc::RemoveController>(channel, shown, message!(RemoveControllerRequest { name: "c9" }))
        .await
        .unwrap();
    let demoted = |one: &Accepted| one.after([Kind::ChangeUser(give_ada(Role::VmUser))]);
    let refusals: Vec<_> = accepted(&mut teams, "user/ada")
        .await
        .iter()
        .map(demoted)
        .collect();
    assert_eq!(refusals, [Some(Code::Denied); 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_command_fails_if_its_certificate_is_revoked() {
    let mut teams = Teams::start().await;
    let last = accepted(&mut teams, "user/admin").await.pop().unwrap();
    let revoke = message!(RevokeCertificates {
        subject: "user/admin"
    });
    assert_eq!(last.after([Kind::RevokeCertificates(revoke)]), Some(Code::Denied));
}
