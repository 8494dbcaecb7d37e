//! Records the problems that hosts report in their heartbeats, and clears resolved problems.

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::NoteHostProblem;
use drover_proto::v1::command::Kind;
use drover_state::State;
use drover_state::levels::HOST_PROBLEMS;

use super::{Clock, Reconciler, starts};
use crate::leader::memory::LeaderMemory;

pub(super) struct HostProblems(pub(super) Arc<LeaderMemory>);

impl Reconciler for HostProblems {
    const NAME: &'static str = "host_problems";
    const PERIOD: Duration = Duration::from_millis(500);

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        if state.feature_level() < HOST_PROBLEMS {
            return Vec::new();
        }
        let mut reported = self.0.host_problems.all(state);
        // Consider only responsive hosts, because a new leader has no report before a host's first heartbeat.
        let is_responsive = starts::is_responsive(&self.0, state, now);
        let changes = state.hosts().filter_map(|host| {
            let name = &host.spec.as_ref()?.name;
            let problem = reported.remove(name);
            (problem != host.problem && is_responsive(name)).then(|| NoteHostProblem {
                host: name.clone(),
                problem,
            })
        });
        changes.map(Kind::NoteHostProblem).collect()
    }
}
