//! The cluster's witnesses, and the warnings about failover.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::wire::some;

/// The cluster's witnesses, and the warnings about failover. Only the leader knows which machines answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct AvailabilityView {
    /// Witnesses of the cluster; empty if it has none.
    pub witnesses: Vec<WitnessView>,
    /// Number of hosts that are up or unreachable.
    pub hosts_up: u32,
    /// Number of those hosts whose guests keep running without the controllers.
    pub hosts_with_witnesses: u32,
    /// Reason why there are no witnesses, or why a change of them waits; null if there is none, or if it is unknown.
    pub witness_obstacle: Option<String>,
    /// Conditions that prevent or endanger failover, or can freeze guests.
    pub warnings: Vec<AvailabilityWarningView>,
}

/// A host or controller that extends the leases of hosts that cannot reach the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct WitnessView {
    /// Name of the host or controller.
    pub name: String,
    /// Whether the witness is a controller.
    pub is_controller: bool,
    /// Addresses of the witness, as `ip:port`, one for each link.
    pub addrs: Vec<String>,
    /// Whether the witness answered the leader's latest probe; null if unknown.
    pub answers: Option<bool>,
    /// Number of hosts that cannot reach the witness.
    pub hosts_unreached: u32,
}

/// A condition that prevents or endangers failover, or can freeze guests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct AvailabilityWarningView {
    /// Stable code: `failover_impossible`, `failover_at_risk`, `no_witnesses`, `keeper_missing`, `witnesses_unreached`,
    /// `lease_too_short`, `link_lost` or `host_unreachable`.
    pub code: String,
    /// Human-readable explanation. Its wording may change.
    pub message: String,
    /// Action that ends the condition.
    pub remedy: String,
}

impl From<v1::Availability> for AvailabilityView {
    fn from(availability: v1::Availability) -> Self {
        let witness = |witness: v1::WitnessHealth| WitnessView {
            name: witness.name,
            is_controller: witness.is_controller,
            addrs: witness.addrs,
            answers: witness.answers,
            hosts_unreached: witness.hosts_unreached,
        };
        let warning = |warning: v1::AvailabilityWarning| AvailabilityWarningView {
            code: warning.code,
            message: warning.message,
            remedy: warning.remedy,
        };
        Self {
            witnesses: availability.witnesses.into_iter().map(witness).collect(),
            hosts_up: availability.hosts_up,
            hosts_with_witnesses: availability.hosts_with_witnesses,
            witness_obstacle: some(availability.witness_obstacle),
            warnings: availability.warnings.into_iter().map(warning).collect(),
        }
    }
}
