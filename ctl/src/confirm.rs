//! Prompts for confirmation before a dangerous change.

use std::io::{IsTerminal, Write, stderr, stdin};

use crate::failure::{CliError, Exit, Result};

/// Shows `prompt`, and fails unless the user types `word`. `without_terminal` is the error if nobody can be asked.
pub fn confirm(prompt: &str, word: &str, without_terminal: &str) -> Result<()> {
    let refusal = |message: &str| CliError::new(Exit::Usage, "confirmation", message);
    if !stdin().is_terminal() {
        return Err(refusal(without_terminal));
    }
    let mut answer = String::new();
    let asked = write!(stderr(), "{prompt}").and_then(|()| stdin().read_line(&mut answer));
    if asked.is_err() || answer.trim() != word {
        return Err(refusal("not confirmed, nothing was changed"));
    }
    Ok(())
}
