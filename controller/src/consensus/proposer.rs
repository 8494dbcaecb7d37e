//! Writes commands into the log, with timestamps in order.
//!
//! ```text
//! callers   a   b c d      e
//!           │   └─┴─┴ wait ┴────┐
//! entries   ├── entry 1 ──┤     │        Each entry is one write to the disk of every member, so commands that arrive while
//!               ├── entry 2 ──┤ │        entries are being written share the next one.
//!                             ├─┴ entry 3 ──┤
//! ```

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

use super::peer::not_leader;
use super::state_machine::Shared;
use super::types::{Proposal, Raft};
use crate::pieces::pieces;

/// Largest entry, bytes. A message to a follower holds several.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Commands that wait for an entry; further callers block.
const WAITING_MAX: usize = 4096;
/// While this member writes one entry to disk, the previous one is on its way to the others. More would only wait in
/// openraft.
const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// A proposal that is not committed in time has an unknown outcome.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Outcome = Result<v1::CommandResponse, ApiError>;

/// A command and the channel for its response.
#[derive(Debug)]
struct Waiting {
    command: v1::Command,
    answer: oneshot::Sender<Outcome>,
    /// It gets no entry: see [`Proposer::flush`].
    is_flush: bool,
}

/// The handle of the task that writes entries.
#[derive(Clone)]
pub(crate) struct Proposer {
    waiting: mpsc::Sender<Waiting>,
    shared: Arc<Shared>,
}

impl Proposer {
    /// The handle, and the task to spawn.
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
        let bytes = command.encoded_len();
        if bytes > ENTRY_BYTES_MAX {
            let message = format!("the request has {bytes} bytes, at most {ENTRY_BYTES_MAX} are allowed");
            return Err(ApiError::new(Code::InvalidArgument, message));
        }
        self.enqueue(Some(command)).await
    }

    async fn enqueue(&self, command: Option<v1::Command>) -> Outcome {
        let stopped = || ApiError::new(Code::NoLeader, "this controller is shutting down");
        let (answer, answered) = oneshot::channel();
        let written = async {
            let waiting = Waiting {
                is_flush: command.is_none(),
                command: command.unwrap_or_default(),
                answer,
            };
            self.waiting.send(waiting).await.map_err(|_| stopped())?;
            answered.await.map_err(|_| stopped())?
        };
        in_time(&self.shared, written)
            .await
            .and_then(drover_state::into_result)
    }
}

async fn in_time(shared: &Shared, written: impl Future<Output = Outcome>) -> Outcome {
    shared.disk.timeout(PROPOSE_TIMEOUT, written).await.unwrap_or_else(|_| {
        let message = format!(
            "no majority of the controllers answered within {} s, so the outcome is unknown; repeat the request with the same id",
            PROPOSE_TIMEOUT.as_secs()
        );
        Err(ApiError::new(Code::NoLeader, message))
    })
}

async fn serve(mut commands: mpsc::Receiver<Waiting>, raft: Raft, shared: Arc<Shared>) {
    let (mut entries, mut waiting) = (JoinSet::new(), Vec::new());
    let (mut earlier, mut vote) = (JoinSet::new(), shared.vote.get());
    let waits_forever = drover_failpoints::seeded_bug("proposals-wait-forever");
    loop {
        tokio::select! {
            Some(_) = entries.join_next() => {}
            Some(_) = earlier.join_next() => {}
            // Entries of an earlier leadership may get no answer, and must not delay the next one until they time out.
            new = shared.vote.until(move |known| *known != vote), if entries.len() >= ENTRIES_IN_FLIGHT_MAX && !waits_forever => {
                vote = new;
                let mut unanswered = std::mem::take(&mut entries);
                earlier.spawn(async move { while unanswered.join_next().await.is_some() {} });
            }
            came = commands.recv_many(&mut waiting, WAITING_MAX), if entries.len() < ENTRIES_IN_FLIGHT_MAX => {
                if came == 0 {
                    return;
                }
                // Skip callers that have timed out: they were told that the outcome is unknown.
                waiting.retain(|one| !one.answer.is_closed());
                let flushes = waiting.extract_if(.., |one| one.is_flush).map(|one| one.answer).collect::<Vec<_>>();
                let shares = shared.read(State::feature_level) >= BATCHES;
                for together in entries_of(std::mem::take(&mut waiting), shares) {
                    // In order, so that timestamps in the log never go back.
                    let (command, answers) = entry(together, shared.time.stamp());
                    match raft.client_write_ff(Proposal(command)).await {
                        Ok(written) => {
                            let written = async { written.await.map_err(|error| stopped(&error)).and_then(outcome) };
                            let shared = shared.clone();
                            entries.spawn(async move {
                                if waits_forever {
                                    return send_answers(answers, written.await);
                                }
                                // openraft never answers for an entry that a snapshot replaces, and its place must be freed.
                                send_answers(answers, in_time(&shared, written).await);
                            });
                        }
                        Err(error) => send_answers(answers, Err(stopped(&error))),
                    }
                }
                for flush in flushes {
                    let _ = flush.send(Ok(v1::CommandResponse::default()));
                }
            }
        }
    }
}

/// Groups commands into entries, in order.
fn entries_of(waiting: Vec<Waiting>, shares: bool) -> Vec<Vec<Waiting>> {
    let bytes_max = if shares { ENTRY_BYTES_MAX } else { 0 };
    // Plus the overhead in the entry.
    pieces(waiting, bytes_max, |one| one.command.encoded_len() + 32)
}

/// The command for the log, and the channels for its responses.
fn entry(waiting: Vec<Waiting>, now_ms: u64) -> (v1::Command, Vec<oneshot::Sender<Outcome>>) {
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
        Ok(written) => Ok(written.data.0),
        Err(ClientWriteError::ForwardToLeader(to)) => Err(not_leader(to.leader_node.as_ref())),
        Err(ClientWriteError::ChangeMembershipError(error)) => {
            Err(ApiError::new(Code::Internal, error.to_string()))
        }
    }
}

/// Sends each caller its response, or the common error. Callers that are gone need none.
fn send_answers(answers: Vec<oneshot::Sender<Outcome>>, outcome: Outcome) {
    match outcome {
        Ok(written) if answers.len() > 1 => {
            for (answer, response) in answers.into_iter().zip(written.answers) {
                let _ = answer.send(Ok(response));
            }
        }
        outcome => {
            for answer in answers {
                let _ = answer.send(outcome.clone());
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
    fn those_who_wait_share_an_entry_up_to_its_size_once_all_controllers_know_how() {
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
    fn a_command_by_itself_stands_in_the_log_as_ever() {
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
