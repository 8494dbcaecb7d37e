//! Revisions of objects: digests of user-specified fields, to detect that an object was changed since it was read.

use drover_proto::v1::{Cordon, Host, Network, Policy, User, VmSpec, Volume};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::fields::quoted;
use crate::levels::REVISION_LISTS;
use crate::requests::subjects::POLICY;
use crate::state::digest::digest;
use crate::state::{State, spec_of};

/// An object with a revision: 16 hex digits that change with its user-specified fields, but not with its status. The
/// revision is the same in the state and in a response.
///
/// Secrets are excluded, because short secrets could be guessed from the revision.
pub trait Revised {
    /// The encoded user-specified fields.
    fn specification(&self) -> Vec<u8>;

    /// The revision.
    fn revision(&self) -> String {
        format!("{:016x}", digest(&self.specification()))
    }
}

impl Revised for VmSpec {
    fn specification(&self) -> Vec<u8> {
        // The cloud-init options may be secret; `cloud_init_revision` reflects their changes instead.
        let cloud_init = None;
        Self {
            cloud_init,
            ..self.clone()
        }
        .encode_to_vec()
    }
}

impl Revised for Volume {
    fn specification(&self) -> Vec<u8> {
        let volume = self.clone();
        Self {
            name: volume.name,
            pool: volume.pool,
            size_bytes: volume.size_bytes,
            created_ms: volume.created_ms,
            image: volume.image,
            export: volume.export,
            read_only: volume.read_only,
            protected: volume.protected,
            backup_excluded: volume.backup_excluded,
            ..Self::default()
        }
        .encode_to_vec()
    }
}

impl Revised for Network {
    fn specification(&self) -> Vec<u8> {
        let mut forwards = self.forwards.clone();
        for forward in &mut forwards {
            (forward.vm_address, forward.address_pending) = Default::default();
        }
        Self {
            gateway_host: String::new(),
            awaits_preferred_host: false,
            drained_gateway_host: String::new(),
            forwards,
            vms: Vec::new(),
            hosts: Vec::new(),
            side_effects: Vec::new(),
            ..self.clone()
        }
        .encode_to_vec()
    }
}

impl Revised for Host {
    fn specification(&self) -> Vec<u8> {
        let reason = |cordon: &Cordon| Cordon {
            reason: cordon.reason.clone(),
            ..Cordon::default()
        };
        Self {
            labels: self.labels.clone(),
            bridges: self.bridges.clone(),
            cordon: self.cordon.as_ref().map(reason),
            migration_bandwidth_mib_s: self.migration_bandwidth_mib_s,
            ..Self::default()
        }
        .encode_to_vec()
    }
}

impl Revised for User {
    fn specification(&self) -> Vec<u8> {
        Self {
            password_hash: String::new(),
            has_password: false,
            side_effects: Vec::new(),
            ..self.clone()
        }
        .encode_to_vec()
    }
}

impl Revised for Policy {
    fn specification(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// The revision of `vm/NAME`, `volume/NAME`, `network/NAME`, `host/NAME`, `user/NAME` or `policy`. `None` if there is no such
/// object.
pub fn revision(state: &State, subject: &str) -> Option<String> {
    let (kind, name) = subject.split_once('/').unwrap_or((subject, ""));
    match kind {
        "vm" => state.vm(name).map(|vm| spec_of(vm).revision()),
        "volume" => state.volume(name).map(Revised::revision),
        "network" => state.network(name).map(Revised::revision),
        "host" => state.host(name).map(Revised::revision),
        "user" => state.user(name).map(Revised::revision),
        POLICY => Some(state.policy().revision()),
        _ => None,
    }
}

/// Refuses a change of an object that was changed since the caller read it.
///
/// # Errors
/// `changed`.
pub(crate) fn check_revision(state: &State, subject: &str, expected: &str) -> Result<(), ApiError> {
    let now = revision(state, subject);
    let is_listed =
        |now: &str| state.feature_level() >= REVISION_LISTS && expected.split(',').any(|one| one == now);
    if now
        .as_deref()
        .is_some_and(|now| now == expected || is_listed(now))
    {
        return Ok(());
    }
    let message = match now {
        Some(now) => format!(
            "{subject} was changed: its revision is {now}, not {}; read it again",
            quoted(expected)
        ),
        None => format!("{} has no revision to compare; omit it", quoted(subject)),
    };
    Err(ApiError::new(Code::Changed, message))
}
