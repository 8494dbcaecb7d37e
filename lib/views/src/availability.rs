//! The cluster's witnesses, and the warnings about failover.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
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
    /// Setting that selects the witnesses; null if the controller is too old to report it and the following fields.
    pub witness_choice: Option<WitnessChoiceView>,
    /// Machines and failure domains, such as `rack=a`, each of whose loss would prevent a failover.
    pub blocks_failover: Vec<String>,
    /// Machines and failure domains, each of whose loss would pause the highly available guests of other hosts.
    pub pauses_guests: Vec<String>,
    /// Lost hosts that wait for the confirmation that they are off.
    pub undecided_hosts: Vec<UndecidedHostView>,
}

view_enum! {
    /// Rule by which the witnesses are selected.
    WitnessMode from WitnessMode {
        /// One witness runs beside each controller. This is the default.
        Controllers = "controllers",
        /// The leader chooses three or five machines, preferably hosts, and replaces those that fail.
        Hosts = "hosts",
        /// The hosts in `hosts` are the witnesses.
        Named = "named",
        /// The cluster has no witnesses.
        None = "none",
        /// Like `hosts`, until three controllers have reachable witnesses. Only an upgrade sets this mode.
        Inherited = "inherited",
    }
    else Unspecified = "unspecified"
}

/// The setting that selects the witnesses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct WitnessChoiceView {
    /// Rule by which the witnesses are selected.
    pub mode: WitnessMode,
    /// Names of the witnesses in the mode `named`; otherwise empty.
    pub hosts: Vec<String>,
}

impl std::fmt::Display for WitnessChoiceView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.hosts.as_slice() {
            [] => write!(f, "{}", self.mode),
            hosts => write!(f, "{} ({})", self.mode, hosts.join(", ")),
        }
    }
}

/// A lost host that waits for the confirmation that it is off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct UndecidedHostView {
    /// Name of the host.
    pub name: String,
    /// Number of VMs that wait for the confirmation.
    pub vms: u32,
    /// Whether a new boot of the host, or a copy of the host, is trying to register.
    pub rebooted: bool,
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
    /// `lease_too_short`, `link_lost`, `host_unreachable`, `host_rebooted`, `witnesses_inherited`,
    /// `witness_process_missing` or `witness_removed`.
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
        let choice = |choice: v1::WitnessChoice| WitnessChoiceView {
            mode: choice.mode().into(),
            hosts: choice.hosts,
        };
        let undecided = |v1::UndecidedHost { name, vms, rebooted }| UndecidedHostView { name, vms, rebooted };
        Self {
            witnesses: availability.witnesses.into_iter().map(witness).collect(),
            hosts_up: availability.hosts_up,
            hosts_with_witnesses: availability.hosts_with_witnesses,
            witness_obstacle: some(availability.witness_obstacle),
            warnings: availability.warnings.into_iter().map(warning).collect(),
            witness_choice: availability.witness_choice.map(choice),
            blocks_failover: availability.blocks_failover,
            pauses_guests: availability.pauses_guests,
            undecided_hosts: availability.undecided_hosts.into_iter().map(undecided).collect(),
        }
    }
}
