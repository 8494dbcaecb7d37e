//! The shell of the Linux guest, used through `ctl vm console`, which stays attached during a migration.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::Outcome;

const PROMPT: &str = "guest-shell> ";
/// Limit for the boot and for one command. On an emulated host the boot takes about half a minute of an idle processor.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The lines before and after a command's output. The second one continues with the exit status.
const BEGIN: &str = "[begin]\n";
const END: &str = "[end] ";

/// An attached console.
pub struct Shell {
    console: Child,
    input: ChildStdin,
    output: Receiver<Vec<u8>>,
}

impl Shell {
    /// Starts `console` and waits for the shell's prompt.
    pub fn attach(mut console: Command) -> Outcome<Self> {
        let console = console.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut console = console.map_err(|error| format!("ctl vm console: {error}"))?;
        let input = console.stdin.take().expect("stdin is piped");
        let mut stdout = console.stdout.take().expect("stdout is piped");
        let (sender, output) = channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = stdout.read(&mut buffer) {
                let _ = sender.send(buffer[..length].to_vec());
            }
        });
        let shell = Self {
            console,
            input,
            output,
        };
        shell.read_until("the guest's shell", |text| text.contains(PROMPT).then_some(()))?;
        Ok(shell)
    }

    /// Runs `command` in the guest and returns its output. An exit status other than 0 is an error.
    pub fn ask(&mut self, command: &str) -> Outcome<String> {
        // The terminal echoes this line; the quotes keep the echo from matching the markers.
        writeln!(self.input, "echo '['begin]; {command}; echo '['end] $?")
            .map_err(|error| format!("failed: cannot type on the guest's console: {error}"))?;
        match self.read_until(&format!("`{command}`"), parse_answer)? {
            (output, 0) => Ok(output),
            (output, status) => Err(format!(
                "failed: `{command}` exited with {status} in the guest: {output}"
            )),
        }
    }

    /// [`Self::ask`], and prints the command and its output.
    pub fn show(&mut self, command: &str) -> Outcome<String> {
        println!("{PROMPT}{command}");
        let output = self.ask(command)?;
        print!("{output}");
        Ok(output)
    }

    /// Reads the console until `parse` accepts what has arrived since the last call.
    fn read_until<T>(&self, what: &str, parse: impl Fn(&str) -> Option<T>) -> Outcome<T> {
        let deadline = Instant::now() + TIMEOUT;
        let mut text = String::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let bytes = self.output.recv_timeout(left);
            let bytes = bytes
                .map_err(|error| format!("failed: waiting for {what}: {error}; the console:\n{text}"))?;
            text += &String::from_utf8_lossy(&bytes).replace('\r', "");
            if let Some(parsed) = parse(&text) {
                return Ok(parsed);
            }
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.console.kill();
        let _ = self.console.wait();
    }
}

/// Output and exit status of a command, once the shell has prompted for the next one.
fn parse_answer(text: &str) -> Option<(String, u8)> {
    let (output, rest) = text.split_once(BEGIN)?.1.split_once(END)?;
    let (status, rest) = rest.split_once('\n')?;
    rest.contains(PROMPT)
        .then_some((output.to_owned(), status.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tool::command;

    #[test]
    fn an_answer_is_complete_only_with_the_next_prompt() {
        let text = "echo '['begin]; ls; echo '['end] $?\n[begin]\na\nb\n[end] 12\nguest-shell> ";
        assert_eq!(parse_answer(text), Some(("a\nb\n".to_owned(), 12)));
        assert!((0..text.len()).all(|length| parse_answer(&text[..length]).is_none()));
    }

    #[test]
    fn a_command_that_fails_and_a_console_that_ends_are_errors() {
        let script = r#"while printf 'guest-shell> ' && read -r line; do eval "$line"; done"#;
        let mut shell = Shell::attach(command("sh", &["-c", script])).expect("a prompt");
        assert_eq!(shell.ask("echo hello"), Ok("hello\n".to_owned()));
        assert!(
            shell
                .ask("false")
                .is_err_and(|error| error.contains("exited with 1"))
        );
        assert!(shell.ask("exit").is_err());
    }
}
