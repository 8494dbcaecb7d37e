//! Reports a lost quorum. No leader can record that, so each controller watches for itself, and uses the targets and
//! silences of its last state.
//!
//! Controllers that still reach each other take turns by member ID, and their link reports say whether one of them has
//! reported already or has a quorum. A controller cannot tell whether the others are down or it is cut off from them, so
//! its message names both possibilities. Nothing is stored: a controller that restarts reports again.

use std::time::Duration;

use drover_notify::{Entry, Notification, Status};
use drover_proto::v1::{Problem, Severity};
use drover_state::State;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::REMINDER_MS;
use super::sender::{Backoff, NotifySender, settings_of};
use crate::consensus::Consensus;
use crate::consensus::log_time::millis;
use crate::problems;

const NO_QUORUM: &str = "no_quorum";
/// Interval of the checks on a controller that does not lead. A state grows old without any event to wait for.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the state must have been outdated. It also outlasts the last link reports of controllers that have died.
const DELAY: Duration = Duration::from_secs(30);
/// The time that each earlier controller gets to report, and to say so in its next link report.
const TURN: Duration = Duration::from_secs(30);
/// How long the quorum must be back before the end is reported.
const STABLE: Duration = Duration::from_secs(10);

/// What a controller knows at one moment.
#[derive(Clone, Copy, Default)]
struct View {
    has_quorum: bool,
    /// Whether the loss is planned or silenced, or a controller in reach has a quorum or has reported the loss.
    is_covered: bool,
    /// Number of controllers in reach whose turn comes first.
    earlier: u32,
}

/// The timers of one loss. Pure.
#[derive(Default)]
struct Loss {
    began: Option<Instant>,
    reported: Option<Instant>,
    ended: Option<Instant>,
}

impl Loss {
    /// Returns what to report now, and how long ago the loss began.
    fn step(&mut self, view: View, now: Instant) -> Option<(Status, Duration)> {
        if view.has_quorum {
            if self.reported.is_some() && now - *self.ended.get_or_insert(now) < STABLE {
                return None;
            }
            let loss = std::mem::take(self);
            return loss
                .reported
                .and(loss.began)
                .map(|began| (Status::Ended, now - began));
        }
        self.ended = None;
        let lasted = now - *self.began.get_or_insert(now);
        let status = match self.reported {
            _ if view.is_covered => return None,
            None if lasted >= DELAY + TURN * view.earlier => Status::Began,
            Some(at) if now - at >= Duration::from_millis(REMINDER_MS) => Status::Continues,
            _ => return None,
        };
        self.reported = Some(now);
        Some((status, lasted))
    }
}

pub(super) async fn run(consensus: &Consensus, sender: &NotifySender) {
    let (mut loss, mut couriers) = (Loss::default(), JoinSet::new());
    let mut leadership = consensus.leadership();
    loop {
        let view = view(consensus);
        consensus.change_link_report(|own| own.has_quorum = view.has_quorum);
        if let Some((status, lasted)) = loss.step(view, Instant::now()) {
            // The new message replaces one that a target has not accepted.
            couriers.shutdown().await;
            consensus.change_link_report(|own| own.has_reported_no_quorum &= status != Status::Ended);
            let (targets, message) = consensus.read(|state| {
                let now_ms = consensus.now_ms(state);
                let message = message(consensus, state, status, now_ms, lasted);
                (targets(state, now_ms), message)
            });
            for target in targets {
                couriers.spawn(deliver(
                    consensus.clone(),
                    sender.clone(),
                    target,
                    message.clone(),
                ));
            }
        }
        // A leader resigns when it loses its quorum, so it needs no checks.
        if loss.began.is_none() && leadership.wait_for(Option::is_none).await.is_err() {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn view(consensus: &Consensus) -> View {
    if consensus.check_fresh().is_ok() {
        return View {
            has_quorum: true,
            ..View::default()
        };
    }
    let (me, heard) = (consensus.me().id, consensus.heard_peers());
    let votes = consensus.voting_peers().iter().any(|peer| peer.id == me);
    let is_muted = consensus.read(|state| is_muted(state, consensus.now_ms(state)));
    let mut reports = heard.iter().map(|(_, report)| report);
    let earlier = heard.iter().filter(|(peer, _)| peer.id < me).count();
    View {
        has_quorum: false,
        is_covered: !votes
            || is_muted
            || reports.any(|report| report.has_quorum || report.has_reported_no_quorum),
        earlier: u32::try_from(earlier).unwrap_or(0),
    }
}

/// The problem without its time and its texts.
fn no_quorum() -> Problem {
    let kind = problems::kind(NO_QUORUM);
    Problem {
        kind: NO_QUORUM.to_owned(),
        subject: "cluster".to_owned(),
        severity: Severity::Critical.into(),
        remedy: kind.map_or("", |kind| kind.remedy).to_owned(),
        runbook: kind.map_or("", |kind| kind.runbook).to_owned(),
        ..Problem::default()
    }
}

fn is_muted(state: &State, now_ms: u64) -> bool {
    state.shutdown().is_some() || state.silenced_until(&no_quorum(), now_ms) > 0
}

/// The names of the targets that get a message now. Every severity filter lets a critical problem pass.
fn targets(state: &State, now_ms: u64) -> Vec<String> {
    let all = state.notify_targets().filter_map(|stored| stored.target.as_ref());
    let wanted = all.filter(|target| target.heartbeat_ms == 0 && !is_muted(state, now_ms));
    wanted.map(|target| target.name.clone()).collect()
}

fn message(
    consensus: &Consensus,
    state: &State,
    status: Status,
    now_ms: u64,
    lasted: Duration,
) -> Notification {
    let me = &consensus.me().name;
    let heard: Vec<String> = (consensus.heard_peers().into_iter())
        .map(|(peer, _)| peer.name)
        .collect();
    let problem = Problem {
        since_ms: now_ms.saturating_sub(millis(lasted)),
        title: format!("Controller {me} has no quorum"),
        detail: match status {
            Status::Ended => String::new(),
            _ => detail(me, &heard, consensus.peers().len()),
        },
        ..no_quorum()
    };
    Notification {
        id: format!("{NO_QUORUM}-{me}-{now_ms}"),
        cluster: state.cluster_id().to_owned(),
        time_ms: now_ms,
        severity: Severity::Critical,
        title: problem.title.clone(),
        entries: vec![Entry { status, problem }],
        omitted: 0,
    }
}

/// Says only what the controller `me` knows. `heard`: the others that it reaches.
fn detail(me: &str, heard: &[String], members: usize) -> String {
    let reach = match heard {
        [] => format!("{me} reaches no other controller"),
        _ => format!("{me} reaches {}", heard.join(", ")),
    };
    if (heard.len() + 1) * 2 > members {
        return format!(
            "{reach}, but has no leader. Without a leader nothing can be changed, and no VM fails over"
        );
    }
    format!(
        "{reach}, and the cluster has {members}. If the others are down, nothing can be changed, and no VM fails over. \
         If only the network to them is lost, they may be working normally"
    )
}

/// Sends the message until the target accepts it or is removed.
async fn deliver(consensus: Consensus, sender: NotifySender, name: String, message: Notification) {
    let mut backoff = Backoff::default();
    while let Some((target, credentials)) = consensus.read(|state| settings_of(state, &name)) {
        let Err(error) = sender.send(&target, &credentials, &message).await else {
            let lasts = message.entries.iter().any(|entry| entry.status != Status::Ended);
            return consensus.change_link_report(|own| own.has_reported_no_quorum = lasts);
        };
        tracing::warn!(name, %error, "cannot report the loss of the quorum");
        sleep(backoff.next_pause()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST: View = View {
        has_quorum: false,
        is_covered: false,
        earlier: 0,
    };
    const BACK: View = View {
        has_quorum: true,
        ..LOST
    };
    const COVERED: View = View {
        is_covered: true,
        ..LOST
    };

    /// The reports and their times in seconds, while each view lasts for its number of seconds.
    fn reports(phases: &[(View, usize)]) -> Vec<(u64, Status)> {
        let (mut loss, start) = (Loss::default(), Instant::now());
        let views = phases
            .iter()
            .flat_map(|(view, seconds)| std::iter::repeat_n(*view, *seconds));
        let step = |(view, second): (View, u64)| {
            let (status, _) = loss.step(view, start + Duration::from_secs(second))?;
            Some((second, status))
        };
        views.zip(0..).filter_map(step).collect()
    }

    #[test]
    fn elections_and_restarts_are_not_reported() {
        assert_eq!(reports(&[(LOST, 30), (BACK, 1), (LOST, 30), (BACK, 60)]), []);
    }

    #[test]
    fn a_lasting_loss_is_reported_daily_and_ends_once() {
        assert_eq!(
            reports(&[(LOST, 90_000), (BACK, 5), (LOST, 95), (BACK, 60)]),
            [
                (30, Status::Began),
                (86_430, Status::Continues),
                (90_110, Status::Ended)
            ]
        );
    }

    #[test]
    fn a_later_controller_reports_only_if_the_earlier_one_has_not() {
        let second = View { earlier: 1, ..LOST };
        assert_eq!(reports(&[(second, 45), (COVERED, 600), (BACK, 60)]), []);
        assert_eq!(reports(&[(second, 600)]), [(60, Status::Began)]);
    }

    #[test]
    fn a_loss_that_outlasts_its_silence_is_reported() {
        assert_eq!(reports(&[(COVERED, 600), (LOST, 60)]), [(600, Status::Began)]);
    }

    #[test]
    fn a_minority_does_not_claim_that_the_cluster_is_down() {
        let alone = detail("c3", &[], 3);
        assert!(
            alone.starts_with("c3 reaches no other controller, and the cluster has 3."),
            "{alone}"
        );
        assert!(alone.ends_with("they may be working normally"), "{alone}");
        let majority = detail("c3", &["c1".to_owned()], 3);
        assert!(
            majority.starts_with("c3 reaches c1, but has no leader."),
            "{majority}"
        );
    }
}
