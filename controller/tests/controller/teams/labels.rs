//! Tests that a team cannot give its VMs a label that would grant another role access to them.

use drover_proto::v1::{self, Role};
use drover_proto::{Code, rpc};
use serde_json::json;

use super::{Teams, spec};
use crate::support::patient;

fn operator(vms: &str) -> v1::RoleBinding {
    message!(RoleBinding {
        role: Role::Operator,
        vms
    })
}

impl Teams {
    async fn add_operator(&self, name: &str, label: &str) {
        let user = message!(User {
            name,
            roles: [operator(label)]
        });
        self.admin::<rpc::CreateUser>(message!(CreateUserRequest { user }))
            .await;
    }

    async fn add_token(&self, user: &str, label: &str) -> String {
        let token = message!(Token {
            user,
            roles: [operator(label)]
        });
        self.admin::<rpc::CreateToken>(message!(CreateTokenRequest { token }))
            .await
            .text
    }

    /// Sets the label as ada through `CreateVm`, `ChangeVm` and `UpdateVm`, and returns the rejected fields.
    async fn give(&self, label: &str) -> Vec<String> {
        let mut spec = spec(&format!("web-{}", label.replace('=', "-")));
        spec.labels.push(label.to_owned());
        let labels = || [label.to_owned()];
        let answers = [
            self.ada::<rpc::CreateVm>(message!(CreateVmRequest { spec }))
                .await,
            self.ada::<rpc::ChangeVm>(message!(ChangeVmRequest {
                vm: "web",
                set_labels: labels()
            }))
            .await,
            self.ada::<rpc::UpdateVm>(message!(UpdateVmRequest {
                vm: "web",
                set_labels: labels()
            }))
            .await,
        ];
        let refusals = answers.into_iter().filter_map(Result::err);
        refusals
            .inspect(|fault| {
                assert!(
                    fault.code == Code::Denied && fault.message.contains(label),
                    "{fault}"
                )
            })
            .map(|fault| fault.field)
            .collect()
    }
}

/// Adds roles scoped to `project=b` (a user), `ci=b` (an operator's token) and `group=b` (a sign-on group).
async fn with_other_roles() -> Teams {
    let mut config = patient();
    // No user logs in, so the provider is never called.
    config["oidc"] = json!({
        "issuer": "https://provider.invalid", "client_id": "drover", "url": "https://drover.invalid", "ca": "ca.pem",
        "roles": {"b": [{"role": "viewer", "vms": "group=b"}]},
    });
    let teams = Teams::start_with(&config).await;
    teams.add_operator("bob", "project=b").await;
    teams.add_operator("robot", "").await;
    teams.add_token("robot", "ci=b").await;
    teams
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_add_labels_used_by_other_roles() {
    let mut teams = with_other_roles().await;
    for label in ["project=b", "ci=b", "group=b"] {
        assert_eq!(
            teams.give(label).await,
            ["spec.labels", "set_labels", "set_labels"]
        );
    }
    teams.add_token("bob", "env=test").await;
    assert!(
        teams.give("env=test").await.is_empty(),
        "a team's token reserves no label"
    );

    let roles = [operator("team=web"), operator("project=b")];
    teams
        .admin::<rpc::ChangeUser>(message!(ChangeUserRequest {
            name: "ada",
            set_roles: true,
            roles
        }))
        .await;
    assert!(teams.give("project=b").await.is_empty());

    // This token covers only VMs that have both the token's label and a label of its user's roles.
    teams
        .admin::<rpc::UpdateVm>(message!(UpdateVmRequest {
            vm: "web",
            set_labels: ["app=shop".to_owned()]
        }))
        .await;
    teams.token = teams.add_token("ada", "app=shop").await;
    assert!(teams.give("app=shop").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_made_by_a_team_drops_the_labels_of_other_roles() {
    let mut teams = with_other_roles().await;
    let set_labels = ["ci=b", "group=b", "project=b"].map(str::to_owned);
    teams
        .admin::<rpc::UpdateVm>(message!(UpdateVmRequest {
            vm: "web",
            set_labels
        }))
        .await;
    assert!(teams.give("env=test").await.is_empty());
    let all = ["ci=b", "env=test", "group=b", "project=b", "team=web"];

    let restore = |clone: &str| {
        message!(RestoreVmRequest {
            vm: "web",
            snapshot: "web-snap",
            clone,
            new_addresses: !clone.is_empty()
        })
    };
    let labels = |vm: v1::Vm| vm.spec.unwrap().labels;
    assert_eq!(
        labels(teams.ada::<rpc::RestoreVm>(restore("web-2")).await.unwrap()),
        ["env=test", "team=web"]
    );
    assert_eq!(labels(teams.admin::<rpc::RestoreVm>(restore("web-3")).await), all);
    teams.stop("web").await;
    assert_eq!(
        labels(teams.ada::<rpc::RestoreVm>(restore("")).await.unwrap()),
        all
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_claim_another_roles_label_through_a_token() {
    let mut teams = with_other_roles().await;
    teams.token = teams.add_token("ada", "project=b").await;
    let mut spec = spec("web-2");
    spec.labels.push("project=b".into());
    assert_eq!(
        teams
            .refused::<rpc::CreateVm>(message!(CreateVmRequest { spec }))
            .await,
        Code::Denied
    );
}
