//! What a command changes beyond the object that it names.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;

/// A change of access, of reachability or of the existence of data, beyond the object that a request names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SideEffectView {
    /// Kind of the effect. Later versions add kinds.
    pub kind: SideEffectKind,
    /// Up to 32 of the affected objects, sorted, such as `vm/db` or `forward/nat0/tcp/8443`.
    pub subjects: Vec<String>,
    /// Number of all affected objects.
    pub subject_count: u32,
    /// Human-readable description, with a remedy if there is one. Its wording may change.
    pub message: String,
}

view_enum! {
    /// Kind of a side effect.
    SideEffectKind from SideEffectKind {
        /// The VMs' firewall rules may allow connections that they dropped.
        ConnectionsAllowed = "connections_allowed",
        /// The VMs' firewall rules may drop connections that they allowed.
        ConnectionsDropped = "connections_dropped",
        /// Another firewall policy of the VMs allows what this policy leaves out.
        PolicyOverridden = "policy_overridden",
        /// Another team can pose as a peer of the firewall policies.
        PeerImpersonable = "peer_impersonable",
        /// The firewall or backup policies select no VM.
        PolicySelectsNoVm = "policy_selects_no_vm",
        /// The port forwards are deleted.
        ForwardDeleted = "forward_deleted",
        /// Clients of the port forwards must use another host or address.
        ForwardMoved = "forward_moved",
        /// The port forwards lead to another VM name or address, or to none.
        ForwardChanged = "forward_changed",
        /// The VMs lose an address or a name.
        AddressWithdrawn = "address_withdrawn",
        /// The VMs are offline until their guests use a new address or setting.
        AddressPending = "address_pending",
        /// The VMs stop, pause or restart.
        VmsStopped = "vms_stopped",
        /// Connections through the networks' gateway break.
        GatewayMoved = "gateway_moved",
        /// Another team can read the volumes, snapshots or backups.
        DataShared = "data_shared",
        /// A team can no longer read the volumes, snapshots or backups.
        DataHidden = "data_hidden",
        /// The tokens, sessions or certificates stop working, or lose rights.
        CredentialsEnded = "credentials_ended",
        /// The volumes, snapshots or backups are deleted or overwritten.
        DataDeleted = "data_deleted",
        /// Data stays behind on a drained host, or without a VM or volume that uses it.
        DataKept = "data_kept",
        /// The VMs join a backup policy.
        BackupsBegin = "backups_begin",
        /// The VMs leave a backup policy, or their backups lose a disk.
        BackupsEnd = "backups_end",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

impl From<v1::SideEffect> for SideEffectView {
    fn from(effect: v1::SideEffect) -> Self {
        Self {
            kind: effect.kind().into(),
            subjects: effect.subjects,
            subject_count: effect.subject_count,
            message: effect.message,
        }
    }
}

impl SideEffectView {
    /// The views of `effects`.
    pub fn list(effects: Vec<v1::SideEffect>) -> Vec<Self> {
        effects.into_iter().map(Self::from).collect()
    }

    /// One line for people.
    pub fn line(&self) -> String {
        let more = match (self.subject_count as usize).saturating_sub(self.subjects.len()) {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let message = drover_text::one_line(&self.message);
        format!("{message} ({}{more})", self.subjects.join(", "))
    }
}
