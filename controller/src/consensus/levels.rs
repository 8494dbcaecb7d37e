//! The feature levels that members report with every response to the leader: see `drover_state::levels`.
//!
//! ```text
//!   entry of level n, not in use yet      ──> refused, with the names of members that do not support it
//!   entry with parts unknown to a member  ──> the member stops before it applies the entry
//! ```

use std::collections::BTreeMap;

use drover_proto::v1::CertificateInfo;
use drover_proto::v1::Command;
use drover_proto::version::PREVIOUS_LEVEL;
use drover_proto::{ApiError, Code, feature_hold};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use parking_lot::Mutex;
use prost::Message;

use super::peer::Peer;
use crate::releases::too_old;

/// Each peer's last reported feature level and certificate expiry (Unix seconds).
#[derive(Debug, Default)]
pub(crate) struct Levels {
    reported: Mutex<BTreeMap<u64, (u32, u64)>>,
    certificates: Mutex<BTreeMap<u64, CertificateInfo>>,
}

impl Levels {
    pub(crate) fn note(&self, peer: u64, level: u32, certificate_until_s: u64) {
        let before = self.reported.lock().insert(peer, (level, certificate_until_s));
        if is_too_old(level) && before.is_none_or(|(before, _)| before != level) {
            tracing::warn!(
                "{}",
                too_old(&format!("the controller with member id {peer}")).message
            );
        }
    }

    /// Whether the peer has last answered as a controller that is older than the previous release.
    pub(crate) fn is_too_old(&self, peer: u64) -> bool {
        let reported = self.reported.lock();
        reported.get(&peer).is_some_and(|(level, _)| is_too_old(*level))
    }

    pub(crate) fn note_certificate(&self, peer: u64, certificate: CertificateInfo) {
        let mut certificates = self.certificates.lock();
        certificates.insert(peer, certificate);
    }

    /// The peer's certificate; empty if unknown.
    pub(crate) fn certificate(&self, peer: u64) -> CertificateInfo {
        let certificates = self.certificates.lock();
        certificates.get(&peer).cloned().unwrap_or_default()
    }

    /// When the peer's certificate expires; 0 if unknown.
    pub(crate) fn certificate_until_s(&self, peer: u64) -> u64 {
        let reported = self.reported.lock();
        reported.get(&peer).map_or(0, |(_, until_s)| *until_s)
    }

    /// The level of the member `id`; 0 if unknown.
    fn level_of(&self, id: u64, me: u64) -> u32 {
        let reported = self.reported.lock();
        if id == me {
            own_level()
        } else {
            reported.get(&id).map_or(0, |(level, _)| *level)
        }
    }

    /// The level that all members support.
    pub(crate) fn common(&self, members: &[Peer], me: u64) -> u32 {
        let levels = members.iter().map(|member| self.level_of(member.id, me));
        levels.min().unwrap_or_default()
    }

    /// Checks that all members support the feature level `needed`, which the cluster has not activated yet.
    pub(crate) fn check_supported(&self, needed: u32, members: &[Peer], me: u64) -> Result<(), ApiError> {
        let lagging = members
            .iter()
            .filter(|member| self.level_of(member.id, me) < needed);
        let names: Vec<&str> = lagging.map(|member| member.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let message = format!(
            "not all controllers support this: {} must be upgraded or reachable first",
            names.join(", ")
        );
        Err(ApiError::new(Code::ProtocolVersion, message))
    }
}

/// The level that this member supports. Tests can lower it.
pub(super) fn own_level() -> u32 {
    let limit = drover_failpoints::resource_limit("FEATURE_LEVEL").and_then(|limit| limit.try_into().ok());
    FEATURE_LEVEL.min(limit.unwrap_or(u32::MAX))
}

fn is_too_old(level: u32) -> bool {
    level < PREVIOUS_LEVEL && level < own_level()
}

/// Whether an administrator has pinned the cluster's feature level.
pub(crate) fn is_held(state: &State) -> bool {
    state.user(feature_hold::USER).is_some()
}

/// Rejects an entry above a pinned feature level, because a downgraded controller would stop at that entry.
pub(crate) fn check_not_held(state: &State, needed: u32) -> Result<(), ApiError> {
    if needed <= state.feature_level() || !is_held(state) {
        return Ok(());
    }
    let message = format!(
        "this needs feature level {needed}, but the cluster is held at level {}. Use `ctl cluster set --feature-level auto`; after that the controllers cannot be rolled back",
        state.feature_level()
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// Decodes an entry's command. If this version cannot decode all of it, returns the minimum feature level required.
pub(crate) fn read_whole(bytes: &[u8]) -> Result<Result<Command, u32>, prost::DecodeError> {
    let command = Command::decode(bytes)?;
    // Decoding drops unknown fields, so encoding the command again would give fewer bytes.
    let is_whole = command.encoded_len() == bytes.len() && command.feature_level <= FEATURE_LEVEL;
    let needed = command.feature_level.max(FEATURE_LEVEL + 1);
    Ok(is_whole.then_some(command).ok_or(needed))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::StartVm;
    use drover_proto::v1::command::Kind;

    use super::*;

    fn members() -> Vec<Peer> {
        let member = |id| Peer {
            id,
            name: format!("c{id}"),
            ..Peer::default()
        };
        [1, 2, 3].map(member).to_vec()
    }

    #[test]
    fn unsupported_feature_level_error_names_the_lagging_members() {
        let levels = Levels::default();
        levels.note(2, FEATURE_LEVEL, 7);
        assert_eq!(levels.common(&members(), 1), 0, "c3 has said nothing");
        let refused = levels.check_supported(FEATURE_LEVEL, &members(), 1).unwrap_err();
        assert!(refused.message.contains(": c3 must be upgraded"), "{refused}");
        levels.note(3, FEATURE_LEVEL, 0);
        assert_eq!(
            (levels.certificate_until_s(2), levels.certificate_until_s(9)),
            (7, 0)
        );
        assert_eq!(levels.check_supported(FEATURE_LEVEL, &members(), 1), Ok(()));
        assert_eq!(levels.common(&members(), 1), FEATURE_LEVEL);
    }

    #[test]
    fn command_with_unknown_fields_is_rejected() {
        let known = Command {
            now_ms: 7,
            kind: Some(Kind::StartVm(StartVm { name: "vm1".into() })),
            ..Command::default()
        };
        let bytes = known.encode_to_vec();
        assert_eq!(read_whole(&bytes).unwrap(), Ok(known.clone()));
        // Append an unknown protobuf field (number 2000, varint) to simulate a newer version.
        let newer = [bytes, vec![0x80, 0x7d, 1]].concat();
        assert_eq!(read_whole(&newer).unwrap(), Err(FEATURE_LEVEL + 1));
        let marked = Command {
            feature_level: FEATURE_LEVEL + 3,
            ..known
        };
        assert_eq!(
            read_whole(&marked.encode_to_vec()).unwrap(),
            Err(FEATURE_LEVEL + 3)
        );
    }
}
