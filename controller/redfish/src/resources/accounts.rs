//! Users as accounts, and their roles. An account has one role: the user's highest.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use drover_proto::v1::{
    ChangeUserRequest, CreateUserRequest, DeleteUserRequest, ListUsersRequest, Role, RoleBinding, User,
    WhoAmIRequest,
};
use drover_state::Revised;
use drover_state::limits::PASSWORD_CHARS;
use drover_views::role_word;
use serde_json::{Value, json};

use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::Fault;
use crate::protocol::input::{Fields, no_operation, word_of};
use crate::protocol::resource::{Resource, link, status};
use crate::protocol::route::{ACCOUNT_SERVICE, ACCOUNTS, ROLES};
use crate::protocol::schema;

const ROLE_IDS: [(&str, Role); 5] = [
    ("Administrator", Role::Admin),
    ("Operator", Role::Operator),
    ("VmUser", Role::VmUser),
    ("ReadOnly", Role::Viewer),
    ("NoAccess", Role::Unspecified),
];

pub(super) fn service() -> Resource {
    let properties = json!({
        "ServiceEnabled": true,
        "MinPasswordLength": PASSWORD_CHARS.start(),
        "MaxPasswordLength": PASSWORD_CHARS.end(),
        "Accounts": link(ACCOUNTS),
        "Roles": link(ROLES),
        "Status": status("Enabled", "OK"),
    });
    Resource::new(schema::ACCOUNT_SERVICE, ACCOUNT_SERVICE, "Users", properties)
}

pub(super) fn roles() -> Resource {
    Resource::collection(
        schema::ROLES,
        ROLES,
        "Roles",
        ROLE_IDS.map(|(id, _)| format!("{ROLES}/{id}")),
    )
}

pub(super) fn role(id: &str) -> Option<Resource> {
    let (_, role) = ROLE_IDS.into_iter().find(|(known, _)| *known == id)?;
    // The standard prescribes the privileges of its three roles.
    let privileges: &[&str] = match role {
        Role::Admin => &[
            "Login",
            "ConfigureManager",
            "ConfigureUsers",
            "ConfigureComponents",
            "ConfigureSelf",
        ],
        Role::Operator | Role::VmUser => &["Login", "ConfigureComponents", "ConfigureSelf"],
        Role::Viewer => &["Login", "ConfigureSelf"],
        Role::Unspecified => &[],
    };
    let properties = json!({"RoleId": id, "IsPredefined": true, "AssignedPrivileges": privileges});
    Some(Resource::new(
        schema::ROLE,
        format!("{ROLES}/{id}"),
        id,
        properties,
    ))
}

fn highest_role(user: &User) -> Role {
    user.roles.iter().map(RoleBinding::role).max().unwrap_or_default()
}

pub(super) fn account(user: &User) -> Resource {
    let role_id = word_of(&ROLE_IDS, &highest_role(user)).unwrap_or_default();
    let roles = user.roles.iter().map(|binding| match binding.vms.as_str() {
        "" => role_word(binding.role()).to_owned(),
        label => format!("{} of VMs with {label}", role_word(binding.role())),
    });
    let properties = json!({
        "UserName": user.name,
        "Description": roles.collect::<Vec<_>>().join(", "),
        "Password": null,
        "RoleId": role_id,
        "Enabled": !user.disabled,
        "AccountTypes": ["Redfish", "WebUI"],
        "Links": {"Role": link(format!("{ROLES}/{role_id}"))},
    });
    Resource::new(
        schema::ACCOUNT,
        format!("{ACCOUNTS}/{}", user.name),
        &user.name,
        properties,
    )
    .with_revision(user.revision())
}

/// Lists all users for an administrator. Other callers get only their own user, with their token's roles.
async fn users(call: &Call<'_>) -> Result<Vec<User>, Fault> {
    if call.caller.has_cluster_role(Role::Admin) {
        return Ok(call
            .api
            .list_users(call.with(ListUsersRequest::default()))
            .await?
            .into_inner()
            .users);
    }
    Ok(vec![User {
        name: call.caller.name().to_owned(),
        roles: call
            .api
            .who_am_i(call.with(WhoAmIRequest::default()))
            .await?
            .into_inner()
            .roles,
        ..User::default()
    }])
}

pub(super) async fn collection(call: &Call<'_>) -> Result<Resource, Fault> {
    let members = users(call)
        .await?
        .into_iter()
        .map(|user| format!("{ACCOUNTS}/{}", user.name));
    Ok(Resource::collection(schema::ACCOUNTS, ACCOUNTS, "Users", members))
}

pub(super) async fn find(call: &Call<'_>, name: &str) -> Result<User, Fault> {
    let found = users(call).await?.into_iter().find(|user| user.name == name);
    found.ok_or_else(|| call.missing("no user that you see has this name"))
}

/// The role bindings that grant `role` on the VMs with the label `vms`, or cluster-wide if `vms` is empty.
fn bindings(role: Role, vms: &str) -> Vec<RoleBinding> {
    Vec::from_iter((role != Role::Unspecified).then(|| RoleBinding {
        role: role.into(),
        vms: vms.to_owned(),
    }))
}

/// Reads a new password. Rejects an empty one, which the controller would treat as no password.
fn new_password(fields: &mut Fields) -> Result<Option<String>, Fault> {
    let expected = format!(
        "{} to {} characters",
        PASSWORD_CHARS.start(),
        PASSWORD_CHARS.end()
    );
    fields.take("Password", &expected, |value| {
        value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
    })
}

pub(super) async fn create(call: &Call<'_>) -> Answer {
    let mut fields = call.properties()?;
    let name = fields.required_text("UserName")?;
    let password = new_password(&mut fields)?.ok_or_else(|| fields.missing("Password"))?;
    let role = fields
        .choice("RoleId", &ROLE_IDS)?
        .ok_or_else(|| fields.missing("RoleId"))?;
    if fields.flag("Enabled")? == Some(false) {
        let text = "Enabled is false, but a new account is enabled; disable it by PATCH";
        return Err(Fault::invalid(
            "PropertyValueNotInList",
            &["false", "Enabled"],
            text,
        ));
    }
    fields.finish(&Value::Null)?;
    let user = User {
        name,
        roles: bindings(role, ""),
        ..User::default()
    };
    let request = CreateUserRequest {
        user: Some(user),
        password,
        request_id: String::new(),
    };
    let account = account(call.api.create_user(call.with(request)).await?.get_ref());
    let location = account.uri.clone();
    Ok(account.located(StatusCode::CREATED, location))
}

pub(super) async fn change(call: &Call<'_>, name: &str) -> Answer {
    let user = find(call, name).await?;
    let current = account(&user);
    let mut fields = call.properties()?;
    let (password, enabled) = (new_password(&mut fields)?, fields.flag("Enabled")?);
    let role = fields.choice("RoleId", &ROLE_IDS)?;
    fields.finish(&current.body)?;
    if (&password, enabled, role) == (&None, None, None) {
        return Err(no_operation());
    }
    // Keep the existing VM scope, so that a role change never grants access to more VMs.
    let roles = match (role.filter(|role| *role != highest_role(&user)), &user.roles[..]) {
        (None, _) => None,
        (Some(role), []) => Some(bindings(role, "")),
        (Some(role), [only]) if role != Role::Unspecified || only.vms.is_empty() => {
            Some(bindings(role, &only.vms))
        }
        (Some(_), _) => {
            let text =
                format!("{name} would lose a label; change the roles with `ctl user set`, or set Enabled");
            return Err(Fault::invalid("PropertyNotWritable", &["RoleId"], text));
        }
    };
    let request = ChangeUserRequest {
        name: user.name,
        set_roles: roles.is_some(),
        roles: roles.unwrap_or_default(),
        password,
        disabled: enabled.map(|enabled| !enabled),
        ..ChangeUserRequest::default()
    };
    Ok(account(
        call.api
            .change_user(call.change(&current, request)?)
            .await?
            .get_ref(),
    )
    .into_response())
}

pub(super) async fn delete(call: &Call<'_>, name: &str) -> Answer {
    let request = DeleteUserRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    let current = account(&find(call, name).await?);
    call.api.delete_user(call.change(&current, request)?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
