//! Corrects the cluster's time when most controllers agree that it is wrong, and reports clocks that differ from it.

use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ClockSkew, SetClock};
use drover_state::State;
use drover_state::levels::CLUSTER_TIME;

use super::{Clock, Reconciler};
use crate::consensus::Consensus;
use crate::consensus::log_time::{SKEW_MS_MAX, follows_wall_clock};

pub(super) struct Clocks(pub(super) Consensus);

impl Reconciler for Clocks {
    const NAME: &'static str = "clock";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_RECOVERY: bool = true;

    fn plan(&mut self, state: &State, _now: Clock) -> Vec<Kind> {
        if state.feature_level() < CLUSTER_TIME || follows_wall_clock() {
            return Vec::new();
        }
        let skews_ms = self.0.clock_skews_ms(state);
        let members = self.0.peers().into_iter();
        let members = members.map(|peer| (peer.name, skews_ms.get(&peer.id).copied()));
        plan(state, members.collect())
            .map(Kind::SetClock)
            .into_iter()
            .collect()
    }
}

/// Plans a clock correction or skew report. `members` holds each controller's name and clock skew in ms, if known.
fn plan(state: &State, mut members: Vec<(String, Option<i64>)>) -> Option<SetClock> {
    members.sort_unstable();
    // Remove duplicates, because a controller and its replacement can have the same name.
    members.dedup_by(|later, first| later.0 == first.0);
    let step_ms = step_ms(&members).unwrap_or(0);
    let reported = state.skewed_controllers();
    let skewed = members.into_iter().filter_map(|(controller, skew_ms)| {
        let was_skewed = reported.contains(&controller);
        // Use hysteresis, so that a clock near the limit does not flood the log.
        let limit_ms = if was_skewed { SKEW_MS_MAX / 2 } else { SKEW_MS_MAX };
        let skew_ms = skew_ms.map(|skew_ms| skew_ms.saturating_sub(step_ms));
        let is_skewed = skew_ms.map_or(was_skewed, |skew_ms| skew_ms.unsigned_abs() > limit_ms);
        is_skewed.then(|| ClockSkew {
            controller,
            skew_ms: skew_ms.unwrap_or(0),
        })
    });
    let skews: Vec<ClockSkew> = skewed.collect();
    let is_reported = skews.iter().map(|skew| &skew.controller).eq(reported);
    (step_ms != 0 || !is_reported).then(|| SetClock {
        offset_ms: state.clock_offset_ms().saturating_add(step_ms),
        skews,
    })
}

/// The clock correction in ms, if a majority's clocks agree with each other and all differ from the cluster's time.
fn step_ms(members: &[(String, Option<i64>)]) -> Option<i64> {
    let mut skews_ms: Vec<i64> = members.iter().filter_map(|(_, skew_ms)| *skew_ms).collect();
    skews_ms.sort_unstable();
    let majority = members.len() / 2 + 1;
    let agreeing = skews_ms.windows(majority).find(|skews_ms| {
        skews_ms[0].abs_diff(skews_ms[majority - 1]) <= SKEW_MS_MAX
            && skews_ms
                .iter()
                .all(|skew_ms| skew_ms.unsigned_abs() > SKEW_MS_MAX)
    })?;
    Some(agreeing[majority / 2])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    fn members(skews_ms: &[Option<i64>]) -> Vec<(String, Option<i64>)> {
        let numbered = skews_ms.iter().enumerate();
        numbered
            .map(|(at, skew_ms)| (format!("c{at}"), *skew_ms))
            .collect()
    }

    #[test]
    fn only_an_agreeing_majority_corrects_the_time() {
        let step = |skews_ms: &[Option<i64>]| step_ms(&members(skews_ms));
        assert_eq!(step(&[Some(-9_000)]), Some(-9_000));
        assert_eq!(step(&[Some(9_000), Some(0), Some(9_100)]), Some(9_100));
        assert_eq!(step(&[Some(9_000), Some(0), Some(0)]), None);
        assert_eq!(step(&[Some(9_000), None, None]), None);
        assert_eq!(step(&[Some(9_000), Some(90_000), Some(-9_000)]), None);
        assert_eq!(step(&[Some(1_900), Some(1_900), Some(1_900)]), None);
    }

    #[test]
    fn clock_skew_is_reported_once_and_cleared_when_corrected() {
        let mut state = cluster();
        let mut observe = |skew_ms| {
            let set = plan(&state, members(&[Some(0), Some(0), skew_ms]))?;
            apply(&mut state, Kind::SetClock(set));
            Some(state.skewed_controllers().len())
        };
        let skews_ms = [Some(1_500), Some(9_000), Some(8_000), None, Some(1_500), Some(10)];
        assert_eq!(
            skews_ms.map(&mut observe),
            [None, Some(1), None, None, None, Some(0)]
        );
    }
}
