//! Passwords: from a file, or typed on a terminal that does not show them. A new one is typed twice.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::path::Path;

use nix::sys::termios::{LocalFlags, Termios};

use crate::failure::{CliError, Result};
use crate::terminal::TerminalMode;
use crate::text_file;

/// Bytes that are read: more than any password has.
const BYTES_MAX: u64 = 4096;

/// The first line of a file, or of standard input for `-`. An empty one is refused, because it would remove a password.
pub fn read(path: &Path) -> Result<String> {
    let (source, line) = match path == Path::new("-") {
        true => ("standard input".to_owned(), read_line()?),
        false => (path.display().to_string(), first_line(&text_file::read(path)?)),
    };
    match line.is_empty() {
        true => Err(CliError::usage(format!(
            "the first line of {source} is empty; put the secret there"
        ))),
        false => Ok(line),
    }
}

/// Whether a person can be asked.
pub fn can_ask() -> bool {
    io::stdin().is_terminal()
}

/// Hides what is typed. `option` replaces the prompt where there is no terminal.
fn hide_input(option: &str) -> Result<TerminalMode> {
    if !can_ask() {
        let message = format!("cannot ask for the password, standard input is not a terminal; use {option}");
        return Err(CliError::usage(message));
    }
    let hide = |settings: &mut Termios| settings.local_flags.remove(LocalFlags::ECHO);
    TerminalMode::enter(hide, "cannot hide the password")
}

/// Asks for the user's current password.
pub fn ask_current(user: &str) -> Result<String> {
    let _hidden = hide_input("--current-password-file")?;
    prompt(&format!("Current password of {user}: "))
}

/// Asks for a new password; empty if only Enter is pressed.
pub fn ask(user: &str, hint: &str) -> Result<String> {
    let _hidden = hide_input("--password-file")?;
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
    let line = read_line();
    // Enter was not shown either.
    writeln!(stderr).map_err(failed)?;
    line
}

/// Reads no further than the end of the line, so that a terminal needs only Enter. A redirected file is read whole, because
/// its line ends may take two bytes.
fn read_line() -> Result<String> {
    let mut line = Vec::new();
    let is_file = std::fs::metadata("/dev/stdin").is_ok_and(|about| about.is_file());
    let mut input = io::stdin().lock().take(BYTES_MAX);
    let read = match is_file {
        true => input.read_to_end(&mut line),
        false => input.read_until(b'\n', &mut line),
    };
    read.map_err(|error| CliError::io("standard input", &error))?;
    text_file::decode("standard input", &line).map(|text| first_line(&text))
}

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    line.trim_end_matches('\r').to_owned()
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
        std::fs::write(&path, b"\xff\xfea\0\r\0\n\0b\0").unwrap();
        assert_eq!(read(&path).unwrap(), "a");
        std::fs::write(&path, "\r\ncorrect horse\r\n").unwrap();
        assert!(read(&path).unwrap_err().message.contains("is empty"));
        assert!(
            read(&dir.path().join("none"))
                .unwrap_err()
                .message
                .contains("none")
        );
    }
}
