//! The problems that hosts have reported in their latest heartbeats. The task `host_problems` copies them into the state, so
//! that no heartbeat waits for a disk.

use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::Reason;
use drover_state::State;
use parking_lot::Mutex;

/// Maximum message length, in characters. A placement error can quote the messages of several hosts.
const MESSAGE_CHARS_MAX: usize = 256;

/// The problems by host.
#[derive(Debug, Default)]
pub struct HostProblems(Mutex<BTreeMap<String, Reason>>);

impl HostProblems {
    /// Stores the problem from a host's heartbeat. `None` clears it.
    pub fn note(&self, host: &str, problem: Option<Reason>) {
        let is_known = |why: &Reason| {
            matches!(
                Code::parse(&why.code),
                Some(Code::DataFolderSlow | Code::DataFolderUnusable)
            )
        };
        match problem.filter(is_known) {
            Some(mut why) if !drover_failpoints::seeded_bug("broken-host-attracts-vms") => {
                why.message = why.message.chars().take(MESSAGE_CHARS_MAX).collect();
                // Drop the details: the state would store them altered, so the task would propose the problem forever.
                why.details = Vec::new();
                self.0.lock().insert(host.to_owned(), why)
            }
            _ => self.0.lock().remove(host),
        };
    }

    /// The problems of all hosts. Forgets the hosts that were removed.
    pub fn all(&self, state: &State) -> BTreeMap<String, Reason> {
        let mut problems = self.0.lock();
        problems.retain(|host, _| state.host(host).is_some());
        problems.clone()
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::NoteHostProblem;
    use drover_proto::v1::command::Kind;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    #[test]
    fn problem_reported_with_details_matches_the_stored_problem() {
        let (mut state, problems) = (cluster(), HostProblems::default());
        let reported = Reason {
            code: Code::DataFolderSlow.as_str().into(),
            message: "a write took 9 s".into(),
            details: vec![0xff],
        };
        problems.note("host1", Some(reported));
        let problem = Some(problems.all(&state)["host1"].clone());
        let note = NoteHostProblem {
            host: "host1".into(),
            problem: problem.clone(),
        };
        apply(&mut state, Kind::NoteHostProblem(note));
        assert_eq!(state.host("host1").unwrap().problem, problem);
    }
}
