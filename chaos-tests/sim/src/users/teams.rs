//! A user whose role covers only the VMs with one label, and the commands that publish objects to teams.

use std::time::Duration;

use drover_proto::v1::{self, Role};
use drover_state::State;
use drover_state::access::{Permissions, list_publications, list_tokens, new_secret};
use tokio::time::sleep;

use super::choices::{Choices, sometimes, team_label};
use super::client::{self, Request};
use super::commands::{Command, command};
use super::{ATTEMPTS, new_request_id, send};
use crate::host::ISO;
use crate::identities::{TEAM_LABEL, TEAM_USER};
use crate::kernel;
use crate::kernel::random::{self, chance, one_of};

#[rustfmt::skip]
pub const COMMANDS: &[Command] = &[
    command!("Publish", 3, |of| let all_teams = chance(30);
        PublishRequest { subject: publishable(of)?, teams: if all_teams { Vec::new() } else { team_label() }, all_teams: all_teams }),
    command!("WithdrawPublication", 1, |of| WithdrawPublicationRequest { subject: published(of, "")?, team: sometimes(50, team_label().concat()) }),
    command!("CloneVm", 4, |of| CloneVmRequest {
        vm: published(of, "vm/")?.strip_prefix("vm/")?.to_owned(), clone: of.new_vm_name()?, team: sometimes(50, team_label().concat()),
    }),
];

const PASSWORDS: [&str; 2] = ["the first password", "the second password"];

/// An administrator gives the user a password, and the user changes it.
#[rustfmt::skip]
pub const PASSWORD_COMMANDS: &[Command] = &[
    command!("ChangeUser", 1, |_| ChangeUserRequest { name: TEAM_USER.to_owned(), password: Some(PASSWORDS[0].to_owned()) }),
    Command { method: "ChangePassword", weight: 1, make: own_password },
];

fn own_password(of: &Choices<'_>, request_id: String) -> Option<Request> {
    let [current_password, new_password] = PASSWORDS.map(str::to_owned);
    let change = v1::ChangePasswordRequest {
        request_id,
        current_password,
        new_password,
    };
    Some(Request::new(change).with_token(Some(token(of.0)?)))
}

/// Sends [`PASSWORD_COMMANDS`] once, at some time before `end`.
pub async fn change_password(end: Duration) {
    sleep(random::part_of(end.saturating_sub(kernel::now()))).await;
    for command in PASSWORD_COMMANDS {
        send(command).await;
    }
}

fn publishable(of: &Choices<'_>) -> Option<String> {
    Some(match random::below(5) {
        0 | 4 => format!("image/{}", one_of(["base", "probe", ISO])),
        1 => format!("network/{}", of.network()?),
        _ => format!("vm/{}", of.vm(|vm| !vm.desired_running)?),
    })
}

/// The subject of a publication that begins with `prefix`.
fn published(of: &Choices<'_>, prefix: &str) -> Option<String> {
    let mut all = list_publications(of.0, &Permissions::of_certificate()).publications;
    all.retain(|one| one.subject.starts_with(prefix));
    Some(random::pick(&all)?.subject.clone())
}

/// Creates the user and its token.
pub async fn create_user() {
    let roles = vec![v1::RoleBinding {
        role: Role::Operator.into(),
        vms: TEAM_LABEL.to_owned(),
    }];
    let user = Request::new(v1::CreateUserRequest {
        request_id: new_request_id(),
        user: Some(v1::User {
            name: TEAM_USER.to_owned(),
            roles,
            ..Default::default()
        }),
        ..Default::default()
    });
    let token = Request::new(v1::CreateTokenRequest {
        request_id: new_request_id(),
        token: Some(v1::Token {
            user: TEAM_USER.to_owned(),
            ..Default::default()
        }),
        secret: new_secret([9; 32]),
        ..Default::default()
    });
    for (method, request) in [("CreateUser", user), ("CreateToken", token)] {
        client::call(method, &request, ATTEMPTS)
            .await
            .expect("a healthy cluster accepts a new user");
    }
}

/// Publishes most of the images that new VMs boot, so that the team's requests are both accepted and refused.
pub async fn publish_boot_images() {
    for image in ["probe", ISO].into_iter().filter(|_| chance(80)) {
        let request = Request::new(v1::PublishRequest {
            request_id: new_request_id(),
            subject: format!("image/{image}"),
            teams: vec![TEAM_LABEL.to_owned()],
            all_teams: false,
        });
        // It is refused at a held feature level, and while the hosts still read the image.
        let _ = client::call("Publish", &request, ATTEMPTS).await;
    }
}

/// The id of the user's token, while it has one.
pub fn token(state: &State) -> Option<String> {
    list_tokens(state, TEAM_USER)
        .first()
        .map(|token| token.id.clone())
}
