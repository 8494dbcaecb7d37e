//! New passwords: from a file, or typed twice on a terminal that does not show them.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::path::Path;

use nix::sys::termios::{LocalFlags, Termios};

use crate::failure::{CliError, Result};
use crate::terminal::TerminalMode;

/// Bytes that are read: more than any password has.
const BYTES_MAX: u64 = 4096;

/// The first line of a file, or of standard input for `-`.
pub fn read(path: &Path) -> Result<String> {
    if path == Path::new("-") {
        return first_line(io::stdin().lock(), "standard input");
    }
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| CliError::io(&name, &error))?;
    first_line(BufReader::new(file), &name)
}

/// Whether a person can be asked.
pub fn can_ask() -> bool {
    io::stdin().is_terminal()
}

/// Asks for a new password; empty if only Enter is pressed.
pub fn ask(user: &str, hint: &str) -> Result<String> {
    if !can_ask() {
        let message = "cannot ask for the password, standard input is not a terminal; use --password-file";
        return Err(CliError::usage(message));
    }
    let hide = |settings: &mut Termios| settings.local_flags.remove(LocalFlags::ECHO);
    let _hidden = TerminalMode::enter(hide, "cannot hide the password")?;
    let password = prompt(&format!("New password for {user}{hint}: "))?;
    if !password.is_empty() && prompt("Again: ")? != password {
        return Err(CliError::usage("the two passwords differ"));
    }
    Ok(password)
}

fn prompt(text: &str) -> Result<String> {
    let mut stderr = io::stderr().lock();
    let failed = |error: io::Error| CliError::io("cannot ask for the password", &error);
    write!(stderr, "{text}")
        .and_then(|()| stderr.flush())
        .map_err(failed)?;
    let line = first_line(io::stdin().lock(), "standard input");
    // Enter was not shown either.
    writeln!(stderr).map_err(failed)?;
    line
}

fn first_line(mut from: impl BufRead, name: &str) -> Result<String> {
    let mut line = String::new();
    let read = (&mut from).take(BYTES_MAX).read_line(&mut line);
    read.map_err(|error| CliError::io(name, &error))?;
    Ok(line
        .trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n'])
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_the_password_in_its_first_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        std::fs::write(&path, " correct horse \r\nignored\n").unwrap();
        assert_eq!(read(&path).unwrap(), " correct horse ");
        assert!(
            read(&dir.path().join("none"))
                .unwrap_err()
                .message
                .contains("none")
        );
    }
}
