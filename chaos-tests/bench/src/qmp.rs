//! QEMU's control socket: a command a line, answers and events a line, all JSON (QEMU's documentation, "QMP protocol").

use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::poll::{PollFd, PollFlags, poll};
use serde_json::{Value, json};

use crate::interrupt;

/// An answer that takes longer does not come.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// QEMU connects within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Between two checks whether a QEMU that has not connected yet has ended.
const ENDED_CHECK_MS: u8 = 100;

/// A line longer than this is not QEMU's.
const LINE_MAX: u64 = 1 << 20;

/// A connection to one QEMU.
pub struct Qmp {
    stream: UnixStream,
    answers: Receiver<Value>,
    events: Receiver<(Instant, String)>,
    /// The id of the last command.
    id: u64,
}

impl Qmp {
    /// Waits until QEMU connects to `listener`, and leaves the negotiation. QEMU is the one that connects so that no time
    /// is lost in polling for its socket. `ended` tells how the process has ended, if it has.
    pub fn accept(listener: &UnixListener, mut ended: impl FnMut() -> Option<String>) -> Result<Self> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while !matches!(
            poll(
                &mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)],
                ENDED_CHECK_MS
            ),
            Ok(1)
        ) {
            interrupt::check()?;
            if let Some(how) = ended() {
                bail!("QEMU ended with {how}");
            }
            if Instant::now() > deadline {
                bail!("QEMU did not connect within {CONNECT_TIMEOUT:?}");
            }
        }
        let (stream, _) = listener.accept().context("accepting QEMU's connection")?;
        let (to_answers, answers) = channel();
        let (to_events, events) = channel();
        let reader = stream.try_clone().context("copying QEMU's socket")?;
        // Ends when QEMU closes the socket, or when the receivers are gone.
        std::thread::spawn(move || {
            let mut reader = BufReader::new(reader);
            let mut line = String::new();
            while matches!(reader.by_ref().take(LINE_MAX).read_line(&mut line), Ok(length) if length > 0) {
                let now = Instant::now();
                let message: Value = serde_json::from_str(&line).unwrap_or_default();
                let taken = match message["event"].as_str() {
                    Some(event) => to_events.send((now, event.to_owned())).is_ok(),
                    None => message.get("QMP").is_some() || to_answers.send(message).is_ok(),
                };
                if !taken {
                    return;
                }
                line.clear();
            }
        });
        let mut qmp = Self {
            stream,
            answers,
            events,
            id: 0,
        };
        qmp.execute("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// One command; what it returned.
    pub fn execute(&mut self, command: &str, arguments: Value) -> Result<Value> {
        self.id += 1;
        let mut line = json!({"execute": command, "arguments": arguments, "id": self.id}).to_string();
        line.push('\n');
        self.stream
            .write_all(line.as_bytes())
            .with_context(|| format!("asking QEMU to {command}"))?;
        let answer = loop {
            let answer = self.answers.recv_timeout(ANSWER_TIMEOUT);
            let answer = answer.with_context(|| format!("QEMU's answer to {command}"))?;
            // Any other is the late answer to a command that timed out.
            if answer["id"] == self.id {
                break answer;
            }
        };
        if let Some(error) = answer.get("error") {
            bail!("QEMU refuses {command}: {error}");
        }
        Ok(answer["return"].clone())
    }

    /// The time at which the event `name` came; `None` if it does not come within `wait`.
    pub fn await_event(&self, name: &str, wait: Duration) -> Result<Option<Instant>> {
        let deadline = Instant::now() + wait;
        loop {
            match self
                .events
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            {
                Ok((at, event)) if event == name => return Ok(Some(at)),
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => bail!("QEMU ended before its event {name}"),
                Err(RecvTimeoutError::Timeout) => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A QEMU that greets, sends an event and a stale answer before each answer, and refuses whatever it does not know.
    fn pretend(stream: UnixStream) {
        let mut writer = stream.try_clone().unwrap();
        writeln!(writer, "{}", json!({"QMP": {"version": {}}})).unwrap();
        for line in BufReader::new(stream).lines() {
            let asked: Value = serde_json::from_str(&line.unwrap()).unwrap();
            writeln!(writer, "{}", json!({"event": "RESUME", "timestamp": {}})).unwrap();
            let mut answer = match asked["execute"].as_str() {
                Some("qmp_capabilities") => json!({"return": {}}),
                Some("query-migrate") => json!({"return": {"status": "completed"}}),
                _ => json!({"error": {"desc": "unknown"}}),
            };
            answer["id"] = asked["id"].clone();
            writeln!(writer, "{}", json!({"return": "late", "id": 0})).unwrap();
            writeln!(writer, "{answer}").unwrap();
        }
    }

    #[test]
    fn answers_and_events_are_told_apart_and_refusals_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("qmp");
        let listener = UnixListener::bind(&socket).unwrap();
        let server = std::thread::spawn(move || pretend(UnixStream::connect(socket).unwrap()));
        let mut qmp = Qmp::accept(&listener, || None).unwrap();
        let answer = qmp.execute("query-migrate", json!({})).unwrap();
        assert_eq!(answer["status"], "completed");
        assert!(qmp.await_event("RESUME", ANSWER_TIMEOUT).unwrap().is_some());
        assert_eq!(qmp.await_event("STOP", Duration::ZERO).unwrap(), None);
        let refused = qmp.execute("dance", json!({})).unwrap_err().to_string();
        assert!(
            refused.contains("dance") && refused.contains("unknown"),
            "{refused}"
        );
        qmp.stream.shutdown(std::net::Shutdown::Both).unwrap();
        server.join().unwrap();
    }
}
