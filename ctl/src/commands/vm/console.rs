//! `ctl vm console`: the guest's serial console, scroll-back first.
//!
//! The console is a log of bytes with absolute offsets, kept by the VMM and carried along by a migration. So a reader
//! asks for "from this offset on" again and again, and a move of the VM costs it nothing but a few refused attempts:
//!
//! ```text
//! read(offset) ─┬─ bytes, same epoch ──────────────────────→ print, offset = next
//!               ├─ bytes, new epoch, reached by hand-overs ─→ print, offset = next
//!               ├─ bytes, new epoch, a cold start ──────────→ say so, offset = 0
//!               └─ refused (moving, restarting, agent away) → again, for QUIET_TIMEOUT; ends when the VM is not wanted running
//! ```
//!
//! Input is sent in order, what the guest did not take yet is offered again. On a terminal Ctrl-] leaves; the VM
//! notices neither. `ctl local console` runs the same code with another [`Source`].

use std::io::{self, Write};
use std::time::{Duration, Instant};

use clap::Args;
use drover_proto::console::{has_ended, is_passing, is_same_guest};
use drover_proto::{Code, rpc, v1};
use drover_views::{CrashConsoleView, VmState};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::commands::{Session, not_too_soon};
use crate::failure::{CliError, Exit, Result};
use crate::output::{Output, print};
use crate::terminal::{TerminalMode, input};
use crate::wait::POLL_INTERVAL;

/// Ctrl-].
const DETACH: u8 = 0x1d;
/// One long poll.
const WAIT_MS: u32 = 10_000;
/// How long a VM that is wanted running may give no answer: several restarts of an agent, a hand-over, an election.
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);
/// Reads of what is there, at most: four times the largest scroll-back.
const DUMP_READS_MAX: u32 = 16;
/// How long a VM that is wanted running may have no console to read from.
const DUMP_TIMEOUT: Duration = Duration::from_secs(10);
/// Input that the guest does not read is offered for so long.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);

/// `ctl vm console …`
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Name of the VM
    pub vm: String,
    /// Print the buffered output and exit
    #[arg(long)]
    pub no_follow: bool,
    /// Start at this offset, counted from the start of the VM; older output may be dropped
    #[arg(long, default_value_t = 0, value_name = "BYTES")]
    pub offset: u64,
}

/// The way to one VM's console.
pub trait Source {
    /// Console bytes from `offset` on, waiting up to `wait_ms` for one.
    async fn read(&self, offset: u64, wait_ms: u32) -> Result<v1::ReadConsoleResponse>;
    /// How many bytes of `input` the guest has taken; `None` if that is unknown. A retry has the same `write_id`.
    async fn write(&self, input: &[u8], write_id: u64) -> Result<Option<u32>>;
    /// Whether every epoch after `before` up to `now` came by a hand-over, so that the guest is the same one.
    async fn handed_over(&self, before: u64, now: u64) -> Result<bool>;
    /// The state of a VM that will say nothing more; `None` when it may.
    async fn ended_state(&self) -> Result<Option<String>>;
}

/// A console that is reached through the controllers.
struct Remote<'a> {
    session: &'a Session,
    vm: &'a str,
}

impl Source for Remote<'_> {
    async fn read(&self, offset: u64, wait_ms: u32) -> Result<v1::ReadConsoleResponse> {
        read(self.session, self.vm, offset, wait_ms).await
    }

    async fn write(&self, input: &[u8], write_id: u64) -> Result<Option<u32>> {
        self.session.client.write_console(self.vm, input, write_id).await
    }

    async fn handed_over(&self, before: u64, now: u64) -> Result<bool> {
        let migrations = self.session.client.migrations(self.vm).await?;
        Ok(is_same_guest(&migrations, before, now))
    }

    async fn ended_state(&self) -> Result<Option<String>> {
        let vm = self.session.client.vm(self.vm).await?;
        Ok(has_ended(&vm).then(|| VmState::from(vm.state()).to_string()))
    }
}

/// `ctl vm console`
pub async fn run(session: &Session, args: &ConsoleArgs) -> Result<()> {
    // A VM that does not exist is an error at once, not something to wait for.
    session.client.vm(&args.vm).await?;
    attach(
        &Remote {
            session,
            vm: &args.vm,
        },
        args,
        session.out,
    )
    .await
}

/// `ctl vm console --crash`
pub async fn show_crash(session: &Session, vm: String) -> Result<()> {
    let crash = session
        .client
        .ask::<rpc::GetVmCrash>(v1::GetVmCrashRequest { vm })
        .await?;
    let view = CrashConsoleView::from(crash);
    if session.out.json() {
        return session.out.done(&view, "");
    }
    session.out.note(&view.crash.line());
    if view.console.is_empty() {
        session.out.note("no console output is stored for this crash");
        return Ok(());
    }
    print(view.console.trim_end())
}

/// Shows the console behind `source`, and sends it standard input.
pub async fn attach(source: &impl Source, args: &ConsoleArgs, out: Output) -> Result<()> {
    if args.no_follow {
        return dump(source, args, out).await;
    }
    let raw = TerminalMode::raw()?;
    if raw.is_some() {
        out.console_note(&format!("attached to {}, Ctrl-] detaches", args.vm));
    }
    let ended = tokio::select! {
        ended = follow(source, args, out) => ended,
        ended = send(source, &args.vm, raw.is_some(), out) => ended,
        () = asked_to_end() => Ok(()),
    };
    let was_raw = raw.is_some();
    drop(raw);
    if was_raw {
        out.note(&format!("\ndetached from {}", args.vm));
    }
    ended
}

/// Ctrl-C where the terminal is not raw, and the signals that would otherwise leave it raw.
async fn asked_to_end() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut terminate), Ok(mut hangup)) = (signal(SignalKind::terminate()), signal(SignalKind::hangup()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
}

/// Console bytes from `offset` on, waiting up to `wait_ms` for one.
pub async fn read(session: &Session, vm: &str, offset: u64, wait_ms: u32) -> Result<v1::ReadConsoleResponse> {
    let request = v1::ReadConsoleRequest {
        vm: vm.to_owned(),
        offset,
        wait_ms,
        ..Default::default()
    };
    session.client.ask::<rpc::ReadConsole>(request).await
}

/// Prints what is there. A VM that is on the move is waited for.
async fn dump(source: &impl Source, args: &ConsoleArgs, out: Output) -> Result<()> {
    let mut offset = args.offset;
    let begun = Instant::now();
    let mut reads = 0;
    while reads < DUMP_READS_MAX {
        match source.read(offset, 0).await {
            Ok(answer) if answer.data.is_empty() => break,
            Ok(answer) => {
                offset = answer.next_offset;
                reads += 1;
                write(out, &answer)?;
            }
            Err(failure) if passing(&failure) => {
                if let Some(state) = source.ended_state().await? {
                    let message = format!("{} is {state} and has no console", args.vm);
                    return Err(CliError::new(Exit::Refused, Code::VmState.as_str(), message));
                }
                if begun.elapsed() >= DUMP_TIMEOUT {
                    return Err(failure);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// Prints what is there and what comes, until the VM ends.
async fn follow(source: &impl Source, args: &ConsoleArgs, out: Output) -> Result<()> {
    let mut place = Place {
        offset: args.offset,
        epoch: None,
    };
    let mut heard = Instant::now();
    loop {
        let asked = Instant::now();
        match source.read(place.offset, WAIT_MS).await {
            Ok(answer) => {
                heard = Instant::now();
                let moved = match place.epoch {
                    Some(epoch) if epoch != answer.epoch => source.handed_over(epoch, answer.epoch).await?,
                    _ => true,
                };
                let missed = place.missed(&answer, moved);
                if missed > 0 {
                    out.console_note(&format!(
                        "\n[{missed} bytes of output lost: the guest wrote them too fast]"
                    ));
                }
                if place.advance(&answer, moved) {
                    write(out, &answer)?;
                    if answer.data.is_empty() {
                        not_too_soon(asked).await;
                    }
                } else {
                    out.console_note(&format!("\n[{} was restarted]", args.vm));
                }
            }
            Err(failure) if passing(&failure) => {
                if let Some(state) = source.ended_state().await? {
                    out.console_note(&format!("\n[{} is {state}]", args.vm));
                    return Ok(());
                }
                if heard.elapsed() >= QUIET_TIMEOUT {
                    return Err(failure);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// How far a reader is.
#[derive(Debug, PartialEq, Eq)]
struct Place {
    offset: u64,
    epoch: Option<u64>,
}

impl Place {
    /// How many bytes since the last answer are kept no longer.
    fn missed(&self, answer: &v1::ReadConsoleResponse, same_guest: bool) -> u64 {
        match self.epoch {
            Some(_) if same_guest => answer.offset.saturating_sub(self.offset),
            _ => 0,
        }
    }

    /// Takes in an answer; false when it is of a guest that was started afresh, whose offsets begin at 0 again.
    fn advance(&mut self, answer: &v1::ReadConsoleResponse, same_guest: bool) -> bool {
        self.epoch = Some(answer.epoch);
        self.offset = if same_guest { answer.next_offset } else { 0 };
        same_guest
    }
}

/// Whether a refusal may be over in a moment.
fn passing(failure: &CliError) -> bool {
    Code::parse(&failure.code).is_some_and(is_passing)
}

/// Sends standard input to the guest, until Ctrl-] on a terminal. Elsewhere the end of input ends nothing.
async fn send(source: &impl Source, vm: &str, terminal: bool, out: Output) -> Result<()> {
    let mut chunks = input();
    while let Some(chunk) = next_chunk(&mut chunks).await {
        let (typed, detach) = split_at_detach(&chunk, terminal);
        offer(source, vm, typed, out).await?;
        if detach {
            return Ok(());
        }
    }
    std::future::pending().await
}

/// What was read next, and all that has been read since.
async fn next_chunk(chunks: &mut mpsc::Receiver<Vec<u8>>) -> Option<Vec<u8>> {
    let mut all = chunks.recv().await?;
    while let Ok(more) = chunks.try_recv() {
        all.extend(more);
    }
    Some(all)
}

/// The input before Ctrl-], and whether there was one.
fn split_at_detach(chunk: &[u8], terminal: bool) -> (&[u8], bool) {
    match chunk.iter().position(|&byte| byte == DETACH) {
        Some(at) if terminal => (&chunk[..at], true),
        _ => (chunk, false),
    }
}

/// Offers input until the guest's console has taken all of it.
async fn offer(source: &impl Source, vm: &str, mut typed: &[u8], out: Output) -> Result<()> {
    let mut last_accepted = Instant::now();
    let mut write_id = u64::from_le_bytes(crate::client::random_bytes()?);
    while !typed.is_empty() {
        match source.write(typed, write_id).await {
            Ok(Some(accepted)) => {
                let accepted = usize::try_from(accepted).unwrap_or(usize::MAX).min(typed.len());
                typed = &typed[accepted..];
                if accepted > 0 {
                    write_id = write_id.wrapping_add(1);
                    last_accepted = Instant::now();
                    continue;
                }
            }
            Ok(None) => {
                out.console_note("\n[input may be lost: connection lost while sending it]");
                return Ok(());
            }
            Err(failure) if passing(&failure) => {}
            Err(failure) => return Err(failure),
        }
        if last_accepted.elapsed() >= INPUT_TIMEOUT {
            out.console_note(&format!(
                "\n[{} bytes of input dropped: {vm} does not read its console]",
                typed.len()
            ));
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A part of the console, in JSON.
#[derive(Serialize)]
struct Chunk<'a> {
    epoch: u64,
    offset: u64,
    next_offset: u64,
    data: std::borrow::Cow<'a, str>,
}

/// Writes console bytes as they are, or as a JSON object on a line.
fn write(out: Output, answer: &v1::ReadConsoleResponse) -> Result<()> {
    if answer.data.is_empty() {
        return Ok(());
    }
    if out.json() {
        let data = String::from_utf8_lossy(&answer.data);
        let v1::ReadConsoleResponse {
            epoch,
            offset,
            next_offset,
            ..
        } = *answer;
        return out.stream(
            &Chunk {
                epoch,
                offset,
                next_offset,
                data,
            },
            "",
        );
    }
    let mut stdout = io::stdout().lock();
    stdout
        .write_all(&answer.data)
        .and_then(|()| stdout.flush())
        .map_err(|error| CliError::output(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(offset: u64, next_offset: u64, epoch: u64) -> v1::ReadConsoleResponse {
        v1::ReadConsoleResponse {
            data: vec![],
            offset,
            next_offset,
            epoch,
        }
    }

    #[test]
    fn a_reader_goes_on_across_a_hand_over_and_begins_again_after_a_cold_start() {
        let mut place = Place {
            offset: 0,
            epoch: None,
        };
        let first = answer(100, 150, 3);
        assert_eq!(place.missed(&first, true), 0, "it was never there to be read");
        assert!(place.advance(&first, true));
        assert_eq!(place.missed(&answer(150, 180, 4), true), 0);
        assert_eq!(place.missed(&answer(170, 180, 4), true), 20);
        assert_eq!(place.missed(&answer(170, 180, 4), false), 0);
        assert_eq!(
            place,
            Place {
                offset: 150,
                epoch: Some(3)
            }
        );
        assert!(place.advance(&answer(150, 180, 4), true));
        assert_eq!(
            place,
            Place {
                offset: 180,
                epoch: Some(4)
            }
        );
        assert!(!place.advance(&answer(180, 180, 5), false));
        assert_eq!(
            place,
            Place {
                offset: 0,
                epoch: Some(5)
            }
        );
    }

    #[test]
    fn ctrl_right_bracket_detaches_on_a_terminal_only() {
        assert_eq!(split_at_detach(b"ls\n\x1dmore", true), (&b"ls\n"[..], true));
        assert_eq!(
            split_at_detach(b"ls\n\x1dmore", false),
            (&b"ls\n\x1dmore"[..], false)
        );
        assert_eq!(split_at_detach(b"ls\n", true), (&b"ls\n"[..], false));
    }
}
