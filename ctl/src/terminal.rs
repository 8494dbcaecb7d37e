//! Terminal modes and input, for consoles and password prompts.

use std::io::{IsTerminal, Read};

use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

use crate::failure::{CliError, Result};

/// One read of standard input.
const INPUT_BYTES: usize = 4096;
/// Reads of standard input that may wait to be sent; the reader stops then, and the kernel's buffer fills.
const INPUT_QUEUE: usize = 16;

/// Changed settings of the terminal on standard input. Dropping this restores them.
pub struct TerminalMode {
    before: Termios,
}

impl TerminalMode {
    /// Switches to raw mode; `None` when there is no terminal.
    pub fn raw() -> Result<Option<Self>> {
        let enter = || Self::enter(cfmakeraw, "cannot set the terminal to raw mode");
        std::io::stdin().is_terminal().then(enter).transpose()
    }

    /// Applies `change` to the settings. An error's message begins with `failure`.
    pub fn enter(change: fn(&mut Termios), failure: &str) -> Result<Self> {
        let failed = |error: nix::Error| CliError::io(failure, &error.into());
        let before = tcgetattr(std::io::stdin()).map_err(failed)?;
        let mut changed = before.clone();
        change(&mut changed);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &changed).map_err(failed)?;
        Ok(Self { before })
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // Nothing can be done about a terminal that went away.
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.before);
    }
}

/// Standard input, read by a thread of its own, because a read of a terminal cannot be taken back. The channel
/// closes at the end of input; the thread ends with the process.
pub fn input() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE);
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = [0_u8; INPUT_BYTES];
        loop {
            match stdin.read(&mut buffer) {
                Ok(0) => return,
                Ok(n) if sender.blocking_send(buffer[..n].to_vec()).is_err() => return,
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    });
    receiver
}
