//! Prompts for confirmation before a dangerous change.

use std::io::{IsTerminal, Write, stderr, stdin};

use clap::Args;
use nix::unistd::{getpgrp, getpid, getppid, tcgetpgrp};

use crate::failure::{CliError, Exit, Result};
use crate::text::readable;

/// The option of a command that asks a person, but never a script, before it destroys something.
#[derive(Clone, Copy, Debug, Args)]
pub struct Consent {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

impl Consent {
    /// Whether [`Self::ask`] prompts. Callers skip the reads that only a prompt needs.
    pub fn is_needed(self) -> bool {
        !self.yes && !crate::dry_run::is_active() && is_typed()
    }

    /// Asks `question`, and fails unless the answer is yes.
    pub fn ask(self, question: &str) -> Result<()> {
        if !self.is_needed() {
            return Ok(());
        }
        let is_yes = |answer: &str| ["y", "yes"].contains(&answer.to_ascii_lowercase().as_str());
        prompt(&format!("{question} [y/N] "), is_yes)
    }

    /// Asks before an `action` without undo, such as "Delete image debian".
    pub fn ask_final(self, action: &str) -> Result<()> {
        self.ask(&format!("{action}? This cannot be undone."))
    }
}

/// Whether a person has typed this command on a terminal.
///
/// A script that is started from a terminal passes it on to its commands. But only an interactive shell makes each command
/// the leader of a process group.
fn is_typed() -> bool {
    if !stdin().is_terminal() {
        return false;
    }
    let leader = getpgrp();
    let is_under_sudo = || {
        let name = std::fs::read_to_string(format!("/proc/{leader}/comm")).unwrap_or_default();
        leader == getppid() && ["sudo", "doas"].contains(&name.trim_end())
    };
    // Process groups say nothing about a terminal that is not the session's own.
    leader == getpid() || tcgetpgrp(stdin()).is_err() || is_under_sudo()
}

/// Shows `text`, and fails unless the user types `word`. `without_terminal` is the error if nobody can be asked.
pub fn confirm(text: &str, word: &str, without_terminal: &str) -> Result<()> {
    if crate::dry_run::is_active() {
        return Ok(());
    }
    if !stdin().is_terminal() {
        return Err(refusal(without_terminal));
    }
    prompt(text, |answer| answer == word)
}

fn prompt(text: &str, confirms: impl FnOnce(&str) -> bool) -> Result<()> {
    let mut answer = String::new();
    let asked = write!(stderr(), "{}", readable(text)).and_then(|()| stdin().read_line(&mut answer));
    if asked.is_err() || !confirms(answer.trim()) {
        return Err(refusal("not confirmed, nothing was changed"));
    }
    Ok(())
}

fn refusal(message: &str) -> CliError {
    CliError::new(Exit::Usage, "confirmation", message)
}
