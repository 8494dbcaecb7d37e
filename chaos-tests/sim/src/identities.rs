//! The cluster's CA and certificates. They are made once for all runs, because keys are slow to make.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use drover_pki::{ClusterCa, Credentials, IdentityKind, PkiError, SigningRequest};

use crate::kernel::{self, net};

/// The cluster's id.
pub const CLUSTER_ID: &str = "sim";
/// Hosts of the largest cluster.
pub const HOSTS_MAX: u8 = 52;
/// The first three controllers, and one that may join.
pub const CONTROLLERS: [&str; 4] = ["c1", "c2", "c3", "c4"];
/// The user.
pub const ADMIN: &str = "admin";
/// A user with a token, and the label of the only VMs that it may change.
pub const TEAM_USER: &str = "team";
pub const TEAM_LABEL: &str = "team=a";

/// Certificates of all who take part.
pub struct Identities {
    /// The CA.
    pub ca: ClusterCa,
    /// A request of a machine that joins.
    pub signing_request: SigningRequest,
    /// The names of the hosts.
    pub hosts: Vec<&'static str>,
    credentials: BTreeMap<&'static str, Credentials>,
}

impl Identities {
    /// Issues the certificates into `folder`, at the time at which runs begin.
    pub fn issue(folder: &Path) -> Result<Self, PkiError> {
        kernel::simulate_clocks(true);
        let issued = Self::issue_now(folder);
        kernel::simulate_clocks(false);
        issued
    }

    fn issue_now(folder: &Path) -> Result<Self, PkiError> {
        let ca = ClusterCa::create(CLUSTER_ID)?;
        let hosts: Vec<_> = (1..=HOSTS_MAX)
            .map(|number| &*format!("h{number}").leak())
            .collect();
        let controllers = CONTROLLERS.map(|name| (IdentityKind::Controller, name));
        let mut credentials = BTreeMap::new();
        for (kind, name) in hosts
            .iter()
            .map(|name| (IdentityKind::Host, *name))
            .chain(controllers)
            .chain([(IdentityKind::User, ADMIN)])
        {
            let files = ca.issue_to(&folder.join(name), kind, name)?;
            credentials.insert(name, Credentials::load(&files, CLUSTER_ID)?);
        }
        Ok(Self {
            ca,
            signing_request: SigningRequest::new()?,
            hosts,
            credentials,
        })
    }

    /// The credentials of `name`, on the simulated network.
    pub fn of(&self, name: &str) -> Arc<Credentials> {
        Arc::new(self.credentials[name].on_network(Arc::new(net::Simulated)))
    }
}
