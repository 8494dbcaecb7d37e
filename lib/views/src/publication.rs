//! What is published to teams.

use drover_proto::v1;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::wire::some;

/// The kind of a published object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PublicationKind {
    /// A stopped VM that teams can clone.
    Template,
    /// An image that teams can copy to volumes, boot or insert as a CD.
    Image,
    /// A network in which teams can create NICs.
    Network,
}

impl PublicationKind {
    /// The kind's name for users.
    pub fn word(self) -> &'static str {
        match self {
            Self::Template => "template",
            Self::Image => "image",
            Self::Network => "network",
        }
    }

    /// The subject of the object of this kind with this name, such as `vm/debian`.
    pub fn subject(self, name: &str) -> String {
        match self {
            Self::Template => format!("vm/{name}"),
            Self::Image | Self::Network => format!("{}/{name}", self.word()),
        }
    }
}

/// An object that teams may use, but not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PublicationView {
    /// Kind of the object.
    pub kind: PublicationKind,
    /// Name of the VM, image or network.
    pub name: String,
    /// Labels of the teams; empty with `all_teams`. A team sees only its own.
    pub teams: Vec<String>,
    /// Whether every team may use the object.
    pub all_teams: bool,
    /// Why teams cannot use the object now; null if they can.
    pub problem: Option<String>,
    /// Number of vCPUs of a template; null for other objects.
    pub vcpus: Option<u32>,
    /// Memory of a template, in MiB; null for other objects.
    pub memory_mib: Option<u64>,
}

impl From<v1::Publication> for PublicationView {
    fn from(publication: v1::Publication) -> Self {
        let v1::Publication {
            subject,
            teams,
            all_teams,
            identity: _,
            problem,
            vcpus,
            memory_mib,
            side_effects: _,
        } = publication;
        let (kind, name) = subject.split_once('/').unwrap_or_default();
        Self {
            kind: match kind {
                "vm" => PublicationKind::Template,
                "image" => PublicationKind::Image,
                _ => PublicationKind::Network,
            },
            name: name.to_owned(),
            teams,
            all_teams,
            problem: some(problem),
            vcpus: some(vcpus),
            memory_mib: some(memory_mib),
        }
    }
}

/// The names from which the caller chooses for a new VM or volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ChoicesView {
    /// Networks that are published to the caller's teams, or that their VMs use. A cluster-wide role gets all.
    pub networks: Vec<String>,
    /// Pools of the hosts that are up.
    pub pools: Vec<String>,
    /// Whether a new volume must name its pool, because the cluster cannot choose one.
    pub needs_pool: bool,
}

impl From<v1::ListPublicationsResponse> for ChoicesView {
    fn from(listed: v1::ListPublicationsResponse) -> Self {
        Self {
            networks: listed.networks,
            pools: listed.pools,
            needs_pool: listed.needs_pool,
        }
    }
}
