//! `ctl user list|create|set|password|delete`, and `ctl whoami`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use drover_proto::{rpc, v1};
use drover_views::requests::{NewRole, NewUser, PasswordChange, UserChange};
use drover_views::{Role, UserView, WhoAmIView};

use super::{Session, password};
use crate::client::{Client, RetryPolicy};
use crate::confirm::Consent;
use crate::failure::{CliError, Result};

/// Passwords are hashed slowly on purpose, two at a time.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(15);

/// What `ctl user create --help` and others end with.
const ROLES_HELP: &str = "\
Roles (each includes the previous ones):
  viewer    read everything except secrets, users and the audit log
  vm-user   start, stop and use VMs
  operator  create, change, migrate and delete VMs, volumes and networks; drain hosts
  admin     everything

With `:KEY=VALUE` a role applies only to VMs with this label (see `ctl vm set --label`)";

/// `ctl user …`
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List users and their roles
    #[command(alias = "ls")]
    List,
    /// Create a user who authenticates with a password or tokens
    #[command(after_help = ROLES_HELP)]
    Create {
        /// Name: lower-case letters, digits and '-'
        name: String,
        /// Role, e.g. operator, or operator:team=web; can be repeated
        #[arg(long = "role", value_name = "ROLE[:LABEL]", value_parser = parse_role, required = true)]
        roles: Vec<NewRole>,
        /// File with the password, `-` for standard input [default: prompt on a terminal, otherwise no password]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Change a user's roles or password, or disable the user
    #[command(after_help = ROLES_HELP)]
    Set(SetUserArgs),
    /// Change your own password; ends your other sessions
    Password {
        /// File with the current password, `-` for standard input [default: prompt]
        #[arg(long, value_name = "FILE")]
        current_password_file: Option<PathBuf>,
        /// File with the new password, `-` for standard input [default: prompt]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Delete a user and the user's tokens
    #[command(alias = "rm")]
    Delete {
        /// Name of the user
        user: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl user set …`
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
#[command(group(ArgGroup::new("secret")))]
pub struct SetUserArgs {
    /// Name of the user
    pub user: String,
    /// Replace all roles; can be repeated
    #[arg(long = "role", value_name = "ROLE[:LABEL]", value_parser = parse_role, group = "change")]
    pub roles: Vec<NewRole>,
    /// Prompt for a new password; ends all sessions
    #[arg(long, groups = ["change", "secret"])]
    pub password: bool,
    /// File with the new password, `-` for standard input
    #[arg(long, value_name = "FILE", groups = ["change", "secret"])]
    pub password_file: Option<PathBuf>,
    /// Remove the password: only tokens are accepted
    #[arg(long, groups = ["change", "secret"])]
    pub no_password: bool,
    /// Disable the user: reject the password and all tokens
    #[arg(long, group = "change", conflicts_with = "enable")]
    pub disable: bool,
    /// Enable a disabled user
    #[arg(long, group = "change")]
    pub enable: bool,
}

/// `ROLE[:LABEL]`.
pub fn parse_role(text: &str) -> std::result::Result<NewRole, String> {
    let (word, vms) = text
        .split_once(':')
        .map_or((text, None), |(word, vms)| (word, Some(vms)));
    let Some(role) = Role::parse(word) else {
        let names: Vec<_> = Role::value_variants().iter().map(|role| role.as_str()).collect();
        return Err(format!(
            "invalid role \"{word}\", expected one of: {}",
            names.join(", ")
        ));
    };
    if let Some(vms) = vms.filter(|vms| !vms.contains('=')) {
        return Err(format!("invalid label \"{vms}\", expected ROLE:KEY=VALUE"));
    }
    let vms = vms.map(str::to_owned);
    Ok(NewRole { role, vms })
}

/// `ctl user …`
pub async fn run(session: &Session, command: UserCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    match command {
        UserCommand::List => {
            let users = client.ask::<rpc::ListUsers>(Default::default()).await?.users;
            session.out.list_as(users, UserView::from)
        }
        UserCommand::Create {
            name,
            roles,
            password_file,
        } => {
            let password = match password_file {
                Some(path) => Some(password::read(&path)?),
                None if password::can_ask() => Some(password::ask(&name, " (Enter: none, only tokens)")?),
                None => None,
            };
            let view = create(
                client,
                NewUser {
                    name,
                    roles,
                    password,
                },
            )
            .await?;
            let how = if view.has_password {
                "logs in with its password"
            } else {
                "has no password; give it a token by `ctl token create --user`"
            };
            session.out.done(&view, &format!("{} created, {how}", view.name))
        }
        UserCommand::Set(args) => set(session, args).await,
        UserCommand::Password {
            current_password_file,
            password_file,
        } => change_own_password(session, current_password_file, password_file).await,
        UserCommand::Delete { user: name, .. } if name == drover_proto::feature_hold::USER => {
            Err(CliError::usage(format!(
                "{name} holds the feature level; end the hold with `ctl cluster set --feature-level auto`, which prevents a rollback"
            )))
        }
        UserCommand::Delete { user: name, consent } => {
            consent.ask_final(&format!("Delete user {name} with all tokens"))?;
            let sentence = format!("{name} deleted, its tokens are revoked");
            let request = v1::DeleteUserRequest { request_id, name };
            let view = UserView::from(client.ask::<rpc::DeleteUser>(request).await?);
            session.out.done(&view, &sentence)
        }
    }
}

async fn create(client: &Client, new: NewUser) -> Result<UserView> {
    let answer = client.ask_with::<rpc::CreateUser>(new.into(), RetryPolicy::default(), PASSWORD_TIMEOUT);
    Ok(answer.await?.into())
}

/// Creates an administrator of the whole cluster.
pub async fn create_admin(client: &Client, name: &str, password: &str) -> Result<()> {
    let (role, vms) = (Role::Admin, None);
    let new = NewUser {
        name: name.to_owned(),
        roles: vec![NewRole { role, vms }],
        password: Some(password.to_owned()),
    };
    create(client, new).await.map(drop)
}

async fn set(session: &Session, args: SetUserArgs) -> Result<()> {
    let SetUserArgs {
        user,
        roles,
        password: prompts,
        password_file,
        no_password,
        disable,
        enable,
    } = args;
    let password = match password_file {
        Some(path) => Some(Some(password::read(&path)?)),
        None if prompts => Some(Some(password::ask(&user, "")?)),
        None => no_password.then_some(None),
    };
    if password == Some(Some(String::new())) {
        return Err(CliError::usage(
            "the password is empty; to remove it, use --no-password",
        ));
    }
    let change = UserChange {
        roles: (!roles.is_empty()).then_some(roles),
        password,
        disabled: (disable || enable).then_some(disable),
    };
    let (client, policy) = (&session.client, RetryPolicy::default());
    let answer = client.ask_with::<rpc::ChangeUser>(change.request(user), policy, PASSWORD_TIMEOUT);
    let view = UserView::from(answer.await?);
    session.out.done(&view, &format!("{} changed", view.name))
}

async fn change_own_password(
    session: &Session,
    current_file: Option<PathBuf>,
    new_file: Option<PathBuf>,
) -> Result<()> {
    if current_file == new_file && new_file.as_deref() == Some(Path::new("-")) {
        return Err(CliError::usage(
            "only one of the two passwords can come from standard input; put the other into a file",
        ));
    }
    let client = &session.client;
    let caller = client.ask::<rpc::WhoAmI>(Default::default()).await?.caller;
    let user = caller.strip_prefix("user/").unwrap_or(&caller);
    let change = PasswordChange {
        current_password: current_file
            .map_or_else(|| password::ask_current(user), |path| password::read(&path))?,
        new_password: new_file.map_or_else(|| password::ask(user, ""), |path| password::read(&path))?,
    };
    let answer =
        client.ask_with::<rpc::ChangePassword>(change.into(), RetryPolicy::default(), PASSWORD_TIMEOUT);
    let view = UserView::from(answer.await?);
    let sentence = format!("changed the password of {user}; other sessions have ended, tokens stay valid");
    session.out.done(&view, &sentence)
}

/// `ctl whoami`
pub async fn who_am_i(session: &Session) -> Result<()> {
    let who = session.client.ask::<rpc::WhoAmI>(Default::default()).await?;
    session.out.show(&WhoAmIView::from(who))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_may_be_for_some_vms() {
        let binding = |role, vms: Option<&str>| {
            let vms = vms.map(str::to_owned);
            Ok::<_, String>(NewRole { role, vms })
        };
        assert_eq!(parse_role("admin"), binding(Role::Admin, None));
        let limited = binding(Role::VmUser, Some("team=web"));
        assert_eq!(parse_role("vm-user:team=web"), limited);
        assert!(parse_role("root").unwrap_err().contains("operator"));
        assert!(parse_role("viewer:web").unwrap_err().contains("KEY=VALUE"));
        assert!(parse_role("viewer:").is_err());
    }
}
