//! `ctl user …`, `ctl token …` and `ctl audit`

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::v1::{Role, RoleBinding};

use crate::units::parse_duration;

/// The roles by their names, each with what those before it may do.
const ROLES: [(&str, Role); 4] = [
    ("viewer", Role::Viewer),
    ("vm-user", Role::VmUser),
    ("operator", Role::Operator),
    ("admin", Role::Admin),
];

/// What `ctl user create --help` and others end with.
const ROLES_HELP: &str = "\
Roles (each includes the previous ones):
  viewer    read everything except secrets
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
        roles: Vec<RoleBinding>,
        /// File with the password, `-` for standard input [default: prompt on a terminal, otherwise no password]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// Change a user's roles or password, or disable the user
    #[command(after_help = ROLES_HELP)]
    Set(SetUserArgs),
    /// Delete a user and the user's tokens
    #[command(alias = "rm")]
    Delete {
        /// Name of the user
        user: String,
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
    pub roles: Vec<RoleBinding>,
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

/// `ctl token …`
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// List your tokens and sessions; administrators see those of all users
    #[command(alias = "ls")]
    List {
        /// Only tokens and sessions of this user
        #[arg(long)]
        user: Option<String>,
    },
    /// Create a token for a program and print it; it cannot be shown again
    Create(CreateTokenArgs),
    /// Revoke a token, or end a session
    #[command(alias = "rm")]
    Revoke {
        /// ID of the token
        id: String,
    },
}

/// `ctl token create …`
#[derive(Debug, Args)]
pub struct CreateTokenArgs {
    /// Purpose of the token
    pub description: String,
    /// Owner of the token [default: you]
    #[arg(long)]
    pub user: Option<String>,
    /// Limit the token to this role, e.g. viewer, or viewer:team=web; can be repeated [default: all roles of the user]
    #[arg(long = "role", value_name = "ROLE[:LABEL]", value_parser = parse_role)]
    pub roles: Vec<RoleBinding>,
    /// Lifetime of the token, e.g. 12h or 365d, at most two years
    #[arg(long, value_name = "DURATION", value_parser = parse_days, default_value = "90d")]
    pub valid: Duration,
}

/// `ctl audit …`
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Wait for new changes until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only changes by this user
    #[arg(long)]
    pub user: Option<String>,
    /// Only changes to this object, e.g. vm/web or host/host1
    #[arg(long, value_name = "KIND/NAME")]
    pub of: Option<String>,
    /// Only changes within this time, e.g. 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_days)]
    pub since: Option<Duration>,
    /// Print each change as a JSON object on one line, for archiving
    #[arg(long)]
    pub export: bool,
}

/// `ROLE[:LABEL]`.
fn parse_role(text: &str) -> Result<RoleBinding, String> {
    let (word, vms) = text.split_once(':').unwrap_or((text, ""));
    let Some((_, role)) = ROLES.iter().find(|(name, _)| *name == word) else {
        let names = ROLES.map(|(name, _)| name).join(", ");
        return Err(format!("invalid role \"{word}\", expected one of: {names}"));
    };
    if text.contains(':') && !vms.contains('=') {
        return Err(format!("invalid label \"{vms}\", expected ROLE:KEY=VALUE"));
    }
    Ok(RoleBinding {
        role: (*role).into(),
        vms: vms.to_owned(),
    })
}

/// A length of time that may be in days.
fn parse_days(text: &str) -> Result<Duration, String> {
    let expected = || "expected a whole number with a unit, e.g. 12h or 90d".to_owned();
    let Some(days) = text.trim().strip_suffix('d') else {
        return parse_duration(text).map_err(|_| expected());
    };
    let days: u64 = days.trim().parse().map_err(|_| expected())?;
    days.checked_mul(24 * 3600)
        .filter(|&seconds| seconds > 0)
        .map(Duration::from_secs)
        .ok_or_else(expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_may_be_for_some_vms() {
        let binding = |role: Role, vms: &str| RoleBinding {
            role: role.into(),
            vms: vms.to_owned(),
        };
        assert_eq!(parse_role("admin"), Ok(binding(Role::Admin, "")));
        assert_eq!(
            parse_role("vm-user:team=web"),
            Ok(binding(Role::VmUser, "team=web"))
        );
        assert!(parse_role("root").unwrap_err().contains("operator"));
        assert!(parse_role("viewer:web").unwrap_err().contains("KEY=VALUE"));
        assert!(parse_role("viewer:").is_err());
    }

    #[test]
    fn tokens_are_valid_for_days() {
        assert_eq!(parse_days("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert_eq!(parse_days("12h"), Ok(Duration::from_secs(12 * 3600)));
        for text in ["90", "d", "0d", "-1d", "1y", "18446744073709551615d"] {
            assert!(parse_days(text).unwrap_err().contains("90d"), "{text}");
        }
    }
}
