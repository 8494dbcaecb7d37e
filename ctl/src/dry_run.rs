//! `--dry-run` of the commands that make one change.
//!
//! The client sends the command's change as a dry run, prints the answer, and ends the process. So a command needs no code for
//! it, and can neither wait for an effect nor report one. Commands such as `migrate` have a `--dry-run` of their own instead.

use std::sync::OnceLock;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::failure::{CliError, Result};
use crate::output::Output;

/// The id of the option. It differs from that of the commands' own `--dry-run`.
const ID: &str = "dry-run-of-change";

/// The commands that get the option, by parent. Until its change, each of them only reads. One that makes several changes with
/// some options calls [`refuse`] for those.
const COMMANDS: &[(&str, &[&str])] = &[
    ("alert", &["silence", "unsilence"]),
    ("backup", &["create", "exclude", "include"]),
    ("backup policy", &["create", "set", "delete"]),
    ("backup store", &["remove"]),
    ("ca", &["revoke"]),
    ("cluster", &["join-token", "set", "shutdown", "start"]),
    ("cluster set", &["failures-to-tolerate", "balance"]),
    ("firewall", &["create", "set", "delete"]),
    (
        "host",
        &[
            "fence",
            "confirm-off",
            "set",
            "remove",
            "cordon",
            "uncordon",
            "restore",
            "release",
        ],
    ),
    ("maintenance", &["pause", "resume", "abort", "schedule"]),
    ("migration", &["postcopy", "cancel"]),
    ("network", &["create", "set", "delete"]),
    ("network forward", &["add", "remove"]),
    ("notify", &["remove"]),
    ("operation", &["cancel"]),
    ("pool", &["add", "remove"]),
    ("publication", &["add", "withdraw"]),
    ("quota", &["set", "delete"]),
    ("token", &["create", "revoke"]),
    ("trash", &["restore", "empty"]),
    ("user", &["create", "set", "delete"]),
    ("vm", &["create", "set", "rename", "clone", "delete"]),
    ("vm", &["start", "stop", "shutdown", "restart", "nmi"]),
    (
        "vm",
        &["attach-disk", "detach-disk", "limit-disk", "insert", "eject"],
    ),
    ("vm", &["attach-nic", "detach-nic", "set-nic", "limit-nic"]),
    ("vm snapshot", &["create", "restore", "move", "delete"]),
    ("volume", &["create", "resize", "move", "rename", "set", "delete"]),
];

/// Where the answer goes. It is set if this process makes a dry run.
static OUTPUT: OnceLock<Output> = OnceLock::new();

/// Adds the option to the [`COMMANDS`] below `command`, whose own path is `path`.
pub fn with_option(command: Command, path: &str) -> Command {
    command.mut_subcommands(|mut below| {
        let name = below.get_name().to_owned();
        if COMMANDS
            .iter()
            .any(|(parent, names)| *parent == path && names.contains(&name.as_str()))
        {
            let option = Arg::new(ID).long("dry-run").action(ArgAction::SetTrue);
            below = below.arg(option.help("Show what would change, and the side effects; change nothing"));
        }
        with_option(below, format!("{path} {name}").trim_start())
    })
}

/// Whether the command line has the option.
pub fn is_given(matches: &ArgMatches) -> bool {
    matches!(matches.try_get_one::<bool>(ID), Ok(Some(true)))
        || matches.subcommand().is_some_and(|(_, below)| is_given(below))
}

/// Makes every change of this process a dry run.
pub fn begin(out: Output) {
    OUTPUT.get_or_init(|| out);
}

/// Where the answer goes; `None` unless this process makes a dry run.
pub fn output() -> Option<Output> {
    OUTPUT.get().copied()
}

/// Whether this process makes a dry run.
pub fn is_active() -> bool {
    output().is_some()
}

/// Fails in a dry run, which `what` does not have.
pub fn refuse(what: &str) -> Result<()> {
    match is_active() {
        true => Err(CliError::usage(format!("--dry-run is not possible with {what}"))),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;

    #[test]
    fn every_listed_command_exists_and_has_the_option() {
        let root = Cli::grammar();
        for (parent, names) in COMMANDS {
            for name in *names {
                let mut path = parent.split(' ').chain([*name]);
                let found = path.try_fold(&root, |command, word| command.find_subcommand(word));
                let has_option =
                    found.is_some_and(|command| command.get_arguments().any(|arg| arg.get_id() == ID));
                assert!(has_option, "{parent} {name}");
            }
        }
    }
}
