//! Writes commands into the log, with timestamps in order.
//!
//! ```text
//! callers   a   b c d      e
//!           │   └─┴─┴ wait ┴────┐
//! entries   ├── entry 1 ──┤     │        Each entry is one write to the disk of every member, so commands that arrive while
//!               ├── entry 2 ──┤ │        entries are being written share the next one.
//!                             ├─┴ entry 3 ──┤
//! ```
//!
//! Hand-overs go first, and users' commands are rationed: see [`super::proposal_queue`].

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::{ApiError, Code, v1};
use drover_state::State;
use drover_state::levels::BATCHES;
use openraft::error::ClientWriteError;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::peer::not_leader;
use super::proposal_queue::{Class, InFlight, Lane, ProposalQueue};
use super::state_machine::Shared;
use super::types::{Proposal, Raft, is_of_user};
use crate::pieces::pieces;

/// Maximum size of a log entry in bytes. A message to a follower has room for several entries.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of waiting commands, in the queue and in its input channel each. Further callers block.
const WAITING_MAX: usize = 4096;
/// Timeout for committing a proposal. After a timeout, the proposal's outcome is unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Outcome = Result<v1::CommandResponse, ApiError>;
/// A command's response, and the commit timings that this member measured for it.
pub(crate) type Timed = (v1::CommandResponse, Option<v1::CommitParts>);

/// The channel for a command's outcome and, if the command reached the log, its entry's timings. A response has over 10 KiB, and
/// unoptimised code copies it several times in each stack frame, so it is boxed.
type Reply = oneshot::Sender<(Box<Outcome>, Option<EntryTimes>)>;

/// The commit timings of one log entry.
#[derive(Clone, Copy, Debug)]
struct EntryTimes {
    /// When the entry was passed to openraft.
    passed_at: Instant,
    /// Time from `passed_at` until the entry's outcome was known.
    log: Duration,
    /// The part of `log` in which openraft waited for this member's disk.
    sync: Duration,
}

impl EntryTimes {
    fn parts(self, proposed_at: Instant) -> v1::CommitParts {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        v1::CommitParts {
            queue: micros(self.passed_at.saturating_duration_since(proposed_at)),
            log: micros(self.log),
            leader_sync: micros(self.sync.min(self.log)),
            delivery: 0,
        }
    }
}

/// A command and the channel for its response.
#[derive(Debug)]
struct Waiting {
    command: v1::Command,
    answer: Reply,
    /// Whether this is a marker for [`Proposer::flush`], which is not written to the log.
    is_flush: bool,
}

impl Waiting {
    fn class(&self) -> Class {
        match self.command.kind {
            Some(Kind::CommitHandover(_)) => Class::HandOver,
            // A flush must overtake nothing.
            _ if self.is_flush || is_of_user(&self.command) => Class::User,
            _ => Class::Cluster,
        }
    }
}

/// The handle of the task that writes entries.
#[derive(Clone)]
pub(crate) struct Proposer {
    waiting: mpsc::Sender<Waiting>,
    shared: Arc<Shared>,
}

impl Proposer {
    /// Returns the handle and the writer task, which the caller must spawn.
    pub(crate) fn new(raft: Raft, shared: Arc<Shared>) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (waiting, commands) = mpsc::channel(WAITING_MAX);
        let task = serve(commands, raft, shared.clone());
        (Self { waiting, shared }, task)
    }

    /// Returns when all earlier commands have been passed to openraft or dropped.
    pub(crate) async fn flush(&self) -> Result<(), ApiError> {
        self.enqueue(None).await.map(drop)
    }

    /// See [`super::Consensus::propose`].
    pub(crate) async fn propose(&self, command: v1::Command) -> Outcome {
        Ok(self.propose_timed(command).await?.0)
    }

    /// See [`super::Consensus::propose_timed`].
    pub(crate) async fn propose_timed(&self, command: v1::Command) -> Result<Timed, ApiError> {
        let bytes = command.encoded_len();
        if bytes > ENTRY_BYTES_MAX {
            let message = format!("the request has {bytes} bytes, at most {ENTRY_BYTES_MAX} are allowed");
            return Err(ApiError::new(Code::InvalidArgument, message));
        }
        self.enqueue(Some(command)).await
    }

    async fn enqueue(&self, command: Option<v1::Command>) -> Result<Timed, ApiError> {
        let proposed_at = Instant::now();
        let stopped = || ApiError::new(Code::NoLeader, "this controller is shutting down");
        let (answer, answered) = oneshot::channel();
        let written = async {
            let waiting = Waiting {
                is_flush: command.is_none(),
                command: command.unwrap_or_default(),
                answer,
            };
            self.waiting.send(waiting).await.map_err(|_| stopped())?;
            answered.await.map_err(|_| stopped())
        };
        let (outcome, times) = in_time(&self.shared, written).await?;
        let response = drover_state::into_result((*outcome)?)?;
        Ok((response, times.map(|times| times.parts(proposed_at))))
    }
}

async fn in_time<T>(
    shared: &Shared,
    written: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    shared.disk.timeout(PROPOSE_TIMEOUT, written).await.unwrap_or_else(|_| {
        let message = format!(
            "no majority of the controllers answered within {} s, so the outcome is unknown; repeat the request with the same id",
            PROPOSE_TIMEOUT.as_secs()
        );
        Err(ApiError::new(Code::NoLeader, message))
    })
}

async fn serve(mut commands: mpsc::Receiver<Waiting>, raft: Raft, shared: Arc<Shared>) {
    let (mut hand_overs, mut routine) = (JoinSet::new(), JoinSet::new());
    let (mut queue, mut arrived) = (ProposalQueue::new(), Vec::<Waiting>::new());
    let (mut earlier, mut vote) = (JoinSet::new(), shared.vote.get());
    loop {
        let in_flight = InFlight {
            hand_overs: hand_overs.len(),
            routine: routine.len(),
        };
        if let Some((lane, waiting)) = queue.take(in_flight, Instant::now()) {
            let entries = match lane {
                Lane::HandOver => &mut hand_overs,
                Lane::Routine => &mut routine,
            };
            write(waiting, &raft, &shared, entries).await;
            continue;
        }
        let (held_until, room) = (queue.held_until(in_flight), WAITING_MAX - queue.len());
        tokio::select! {
            Some(_) = hand_overs.join_next() => {}
            Some(_) = routine.join_next() => {}
            Some(_) = earlier.join_next() => {}
            () = sleep_until(held_until.unwrap_or_else(Instant::now)), if held_until.is_some() => {}
            // Entries from an earlier term may never be answered. Free their in-flight slots for the new term.
            new = shared.vote.until(move |known| *known != vote), if in_flight.fills_a_lane() && !waits_forever() => {
                vote = new;
                for mut unanswered in [std::mem::take(&mut hand_overs), std::mem::take(&mut routine)] {
                    earlier.spawn(async move { while unanswered.join_next().await.is_some() {} });
                }
            }
            came = commands.recv_many(&mut arrived, room), if room > 0 => {
                if came == 0 {
                    return;
                }
                let now = Instant::now();
                for one in arrived.drain(..) {
                    queue.push(one.class(), one, now);
                }
            }
        }
    }
}

/// Seeded bug: an unanswered entry occupies its in-flight slot forever.
fn waits_forever() -> bool {
    drover_failpoints::seeded_bug("proposals-wait-forever")
}

/// Passes commands to openraft. `entries` gets a task for each entry, which answers the callers.
async fn write(mut waiting: Vec<Waiting>, raft: &Raft, shared: &Arc<Shared>, entries: &mut JoinSet<()>) {
    // Skip callers that have timed out: they were told that the outcome is unknown.
    waiting.retain(|one| !one.answer.is_closed());
    let flushes = waiting
        .extract_if(.., |one| one.is_flush)
        .map(|one| one.answer)
        .collect::<Vec<_>>();
    let shares = shared.read(State::feature_level) >= BATCHES;
    for together in entries_of(waiting, shares) {
        // Stamp the entries sequentially, so that timestamps in the log never decrease.
        let (command, answers) = entry(together, shared.time.stamp());
        let (passed_at, waited_before) = (Instant::now(), shared.disk.core_waited());
        match raft.client_write_ff(Proposal(command)).await {
            Ok(written) => {
                let written = async { written.await.map_err(|error| stopped(&error)).and_then(outcome) };
                let shared = shared.clone();
                entries.spawn(async move {
                    // openraft never answers for an entry that a snapshot replaces, so time out to free its slot.
                    let outcome = match waits_forever() {
                        true => written.await,
                        false => in_time(&shared, written).await,
                    };
                    let times = EntryTimes {
                        passed_at,
                        log: passed_at.elapsed(),
                        sync: shared.disk.core_waited().saturating_sub(waited_before),
                    };
                    send_answers(answers, outcome, Some(times));
                });
            }
            Err(error) => send_answers(answers, Err(stopped(&error)), None),
        }
    }
    for flush in flushes {
        let _ = flush.send((Box::new(Ok(v1::CommandResponse::default())), None));
    }
}

/// Groups commands into entries, in order.
fn entries_of(waiting: Vec<Waiting>, shares: bool) -> Vec<Vec<Waiting>> {
    let bytes_max = if shares { ENTRY_BYTES_MAX } else { 0 };
    // Allow 32 bytes of encoding overhead per command.
    pieces(waiting, bytes_max, |one| one.command.encoded_len() + 32)
}

/// Combines commands into one log entry, and returns it with the callers' response channels.
fn entry(waiting: Vec<Waiting>, now_ms: u64) -> (v1::Command, Vec<Reply>) {
    let (mut commands, mut answers) = (Vec::new(), Vec::new());
    for one in waiting {
        commands.push(v1::Command {
            now_ms,
            ..one.command
        });
        answers.push(one.answer);
    }
    let command = match commands.len() {
        1 => commands.remove(0),
        _ => v1::Command {
            now_ms,
            caller: "leader".to_owned(),
            feature_level: commands
                .iter()
                .map(|command| command.feature_level)
                .fold(BATCHES, u32::max),
            kind: Some(Kind::Batch(v1::CommandBatch { commands })),
            ..v1::Command::default()
        },
    };
    (command, answers)
}

type Written = Result<openraft::raft::ClientWriteResponse<super::types::TypeConfig>, WriteError>;
type WriteError = ClientWriteError<u64, super::types::Address>;

fn outcome(written: Written) -> Outcome {
    match written {
        Ok(written) => Ok(*written.data.0),
        Err(ClientWriteError::ForwardToLeader(to)) => Err(not_leader(to.leader_node.as_ref())),
        Err(ClientWriteError::ChangeMembershipError(error)) => {
            Err(ApiError::new(Code::Internal, error.to_string()))
        }
    }
}

/// Sends each caller its response, or the common error. Callers that are gone are ignored.
fn send_answers(answers: Vec<Reply>, outcome: Outcome, times: Option<EntryTimes>) {
    match outcome {
        Ok(written) if answers.len() > 1 => {
            for (answer, response) in answers.into_iter().zip(written.answers) {
                let _ = answer.send((Box::new(Ok(response)), times));
            }
        }
        outcome => {
            for answer in answers {
                let _ = answer.send((Box::new(outcome.clone()), times));
            }
        }
    }
}

fn stopped(error: &dyn std::fmt::Display) -> ApiError {
    ApiError::new(Code::NoLeader, format!("this controller has stopped: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(name: &str) -> Waiting {
        Waiting {
            command: v1::Command {
                kind: Some(Kind::StartVm(v1::StartVm { name: name.into() })),
                ..v1::Command::default()
            },
            answer: oneshot::channel().0,
            is_flush: false,
        }
    }

    #[test]
    fn commands_are_batched_up_to_the_entry_size_if_batching_is_enabled() {
        let sizes = |shares, names: &[&str]| -> Vec<usize> {
            let waiting = names.iter().map(|name| waiting(name)).collect();
            entries_of(waiting, shares).iter().map(Vec::len).collect()
        };
        let large = "x".repeat(ENTRY_BYTES_MAX / 2);
        assert_eq!(sizes(true, &["a", "b", "c"]), [3]);
        assert_eq!(sizes(true, &["a", &large, &large, "d"]), [2, 2]);
        assert_eq!(sizes(false, &["a", "b"]), [1, 1]);
    }

    #[test]
    fn single_command_is_not_wrapped_in_a_batch() {
        let (alone, _) = entry(vec![waiting("a")], 7);
        assert!(
            matches!(alone.kind, Some(Kind::StartVm(_))) && alone.now_ms == 7 && alone.feature_level == 0
        );
        let (shared, answers) = entry(vec![waiting("a"), waiting("b")], 8);
        let Some(Kind::Batch(batch)) = shared.kind else {
            panic!("no batch: {shared:?}")
        };
        assert!(batch.commands.iter().all(|command| command.now_ms == 8));
        assert_eq!(
            (batch.commands.len(), answers.len(), shared.feature_level),
            (2, 2, BATCHES)
        );
    }
}
