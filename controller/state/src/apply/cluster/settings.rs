//! Changes of the lease, the witnesses, the timed fence, the start delay, the trash, the migration policy and teams' access to disk images.
//!
//! A longer lease applies at once, to grants and to the time after which a host is declared down. A shorter lease applies to
//! grants first, because VMMs may still hold longer ones:
//!
//! ```text
//!   lease shortened ──> the earlier timeout still applies ── a leader has waited that long ──> the new timeout applies
//! ```
//!
//! This covers grants. The lease that keepers extend changes with each host's terms: see [`crate::terms`].

use drover_proto::trash::RETENTION_DAYS_MAX;
use drover_proto::v1::{
    EndLeaseChange, HostState, LeaseChange, Settings, UpdateSettingsRequest, WitnessMode,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{check_range, invalid, listed};
use crate::hosts::host_name;
use crate::hosts::terms::has_witnesses;
use crate::hosts::witness_choice::{checked_choice, describe};
use crate::levels::{SLEW_MARGINS, TEAM_STORAGE};
use crate::limits::{LEASE_MS_MAX, LEASE_MS_MIN, LEASE_WITHOUT_WITNESSES_MS_MIN, START_DELAY_MS_MAX};
use crate::migrations::migration_policy::changed_policy;
use crate::state::{DRIFT_MARGIN_MS_MIN, State, default_drift_margin_ms, timeout_ms};

/// Minimum heartbeats per lease, so that one may be lost. Only agents with keepers adapt their interval to the lease.
const HEARTBEATS_MIN: u64 = 3;
/// Bounds of the time before an automatic fence, in ms. The minimum lets an agent restart.
const FENCE_AFTER_MS: std::ops::RangeInclusive<u64> = 10_000..=86_400_000;

impl State {
    /// The longest host timeout that can have been set after this state was saved in a backup, ms. The feature level
    /// is no bound: the lost cluster may have raised it since. Keepers can extend leases beyond this time.
    pub fn host_timeout_ms_max(&self) -> u64 {
        timeout_ms(with_lease(self.feature_level, self.settings, LEASE_MS_MAX)).max(self.host_timeout_ms())
    }

    /// The pending reduction of the lease, present while longer leases may still be valid.
    pub fn lease_change(&self) -> Option<LeaseChange> {
        self.lease_change
    }
}

impl Tx<'_> {
    pub(crate) fn update_settings(&mut self, asked: &UpdateSettingsRequest) -> Applied {
        let mut settings = self.state.settings;
        if let Some(lease_ms) = asked.lease_ms {
            let (level, is_new) = (self.state.feature_level, lease_ms != settings.lease_ms);
            if is_new {
                check_range("lease_ms", lease_ms, LEASE_MS_MIN..=LEASE_MS_MAX)?;
                check_short_lease(self.state, lease_ms)?;
            }
            // The current lease is accepted too, so that a cluster can get the default margin without another change.
            if is_new || level >= SLEW_MARGINS {
                settings = with_lease(level, settings, lease_ms);
            }
        }
        if let Some(delay_ms) = asked.start_delay_ms {
            check_range("start_delay_ms", delay_ms, 0..=START_DELAY_MS_MAX)?;
            settings.start_delay_ms = delay_ms;
        }
        if let Some(retention_ms) = asked.trash_retention_ms {
            check_range(
                "trash_retention_ms",
                retention_ms,
                0..=RETENTION_DAYS_MAX * 86_400_000,
            )?;
            settings.trash_retention_ms = Some(retention_ms);
        }
        if let Some(is_open) = asked.team_images {
            let level = self.state.feature_level;
            if level < TEAM_STORAGE {
                let message = format!(
                    "team_images needs feature level {TEAM_STORAGE}, but the cluster has {level}; upgrade all controllers"
                );
                return Err(ApiError::new(Code::ProtocolVersion, message).field("team_images"));
            }
            settings.team_images = is_open;
        }
        settings.migration_policy = changed_policy(settings.migration_policy, asked.migration_policy)?;
        if let Some(after_ms) = asked.fence_after_ms {
            if after_ms != 0 {
                check_range("fence_after_ms", after_ms, FENCE_AFTER_MS)?;
            }
            settings.fence_after_ms = after_ms;
        }
        if let Some(choice) = &asked.witnesses {
            let choice = checked_choice(self.state, choice)?;
            let least_ms = lease_without_witnesses_ms_min(self.state);
            if choice.mode() == WitnessMode::None && settings.lease_ms < least_ms {
                let message = format!(
                    "a lease of {} ms needs witnesses; also set a lease of at least {least_ms} ms",
                    settings.lease_ms
                );
                return Err(invalid("witnesses", message));
            }
            if choice != self.state.witness_choice() {
                let message = format!("{} chose the witnesses: {}", self.caller, describe(&choice));
                self.state.witness_choice = Some(choice).into();
                self.cluster_event(event_kind!("cluster.settings"), message);
            }
        }
        if settings == self.state.settings {
            return Ok(applied());
        }
        if timeout_ms(settings) < timeout_ms(self.state.settings)
            && !drover_failpoints::seeded_bug("shorter-lease-at-once")
        {
            self.await_earlier_leases(self.state.host_timeout_ms());
        }
        let has_all_kinds = self.state.feature_level >= crate::levels::PUBLISHED_IMAGES;
        let images = match (self.state.settings.team_images, settings.team_images) {
            (false, true) if has_all_kinds => "; teams can now use unpublished images",
            (true, false) if has_all_kinds => "; teams can no longer use unpublished images",
            (false, true) => "; teams can now use disk images",
            (true, false) => "; teams can no longer use disk images",
            _ => "",
        };
        let fence = match settings.fence_after_ms {
            after_ms if after_ms == self.state.settings.fence_after_ms => String::new(),
            0 => "; unreachable hosts are no longer fenced automatically".to_owned(),
            after_ms => format!("; unreachable hosts are fenced after {after_ms} ms"),
        };
        let trash = match settings.trash_retention_ms {
            Some(ms) if Some(ms) != self.state.settings.trash_retention_ms => {
                format!("; the trash keeps its entries for {ms} ms")
            }
            _ => String::new(),
        };
        self.state.settings = settings;
        let message = format!(
            "{} changed the settings: lease {} ms, drift margin {} ms, start delay {} ms; migration policy: {}{images}{fence}{trash}",
            self.caller,
            settings.lease_ms,
            settings.drift_margin_ms,
            settings.start_delay_ms,
            settings.migration_policy.unwrap_or_default()
        );
        self.cluster_event(event_kind!("cluster.settings"), message);
        Ok(applied())
    }

    /// Keeps `earlier_timeout_ms` until old leases expire. The caller must add an event next: see [`Tx::take_id`].
    pub(crate) fn await_earlier_leases(&mut self, earlier_timeout_ms: u64) {
        self.state.lease_change = Some(LeaseChange {
            id: self.take_id(),
            earlier_timeout_ms,
        });
    }

    pub(crate) fn end_lease_change(&mut self, end: &EndLeaseChange) -> Applied {
        if self
            .state
            .lease_change
            .take_if(|change| change.id == end.id)
            .is_some()
        {
            let message = format!(
                "the earlier leases have expired: a silent host is now declared down after {} ms",
                self.state.host_timeout_ms()
            );
            self.cluster_event(event_kind!("cluster.lease_changed"), message);
        }
        Ok(applied())
    }
}

fn lease_without_witnesses_ms_min(state: &State) -> u64 {
    LEASE_WITHOUT_WITNESSES_MS_MIN.max(state.settings.heartbeat_ms.saturating_mul(HEARTBEATS_MIN))
}

/// Requires witnesses on every host if the lease could expire during an election or after one lost heartbeat.
fn check_short_lease(state: &State, lease_ms: u64) -> Result<(), ApiError> {
    let heartbeat_ms = state.settings.heartbeat_ms;
    let least_ms = lease_without_witnesses_ms_min(state);
    if lease_ms >= least_ms {
        return Ok(());
    }
    let lacking: Vec<String> = state
        .hosts()
        .filter(|host| host.state() == HostState::Up && !has_witnesses(host))
        .map(|host| host_name(host).to_owned())
        .collect();
    let cut_off: Vec<String> = state
        .hosts()
        .filter(|host| {
            host.unreachable
                .as_ref()
                .is_some_and(|why| why.code == Code::WitnessesMissing.as_str())
        })
        .map(|host| host_name(host).to_owned())
        .collect();
    let why = if state.witness_mode() == WitnessMode::None {
        "they are switched off; run `ctl cluster set --witnesses controllers` first".to_owned()
    } else if state.witnesses().is_empty() && state.witness_mode() != WitnessMode::Hosts {
        "the cluster has no witnesses; `ctl cluster status` says why".to_owned()
    } else if state.witnesses().is_empty() {
        "the cluster has no witnesses, which need three machines".to_owned()
    } else if !cut_off.is_empty() {
        format!(
            "too few of them answer; bring them back first. These hosts are unreachable: {}",
            listed(&cut_off)
        )
    } else if lacking.is_empty() {
        return Ok(());
    } else {
        format!(
            "these hosts have no witnesses yet, or their agents must be upgraded: {}",
            listed(&lacking)
        )
    };
    let message = format!(
        "lease_ms must be at least {least_ms} with a heartbeat interval of {heartbeat_ms} ms, got {lease_ms}; a shorter lease needs witnesses, but {why}"
    );
    Err(invalid("lease_ms", message))
}

/// Clocks drift in proportion to the lease, so the margin is at least the default for it. A larger margin shrinks with the lease.
fn with_lease(level: u32, settings: Settings, lease_ms: u64) -> Settings {
    let least_ms = match level >= SLEW_MARGINS {
        true => default_drift_margin_ms(lease_ms),
        false => (lease_ms / 10).max(DRIFT_MARGIN_MS_MIN),
    };
    let margin_ms = settings.drift_margin_ms.saturating_mul(lease_ms) / settings.lease_ms.max(1);
    Settings {
        lease_ms,
        drift_margin_ms: margin_ms.min(settings.drift_margin_ms).max(least_ms),
        ..settings
    }
}
