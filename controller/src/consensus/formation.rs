//! Keeps Raft groups apart. After a restore, new controllers reuse the cluster id, member ids, addresses and certificates
//! of the lost ones, which may power up again. So each group gets a random id when it is formed.
//!
//! ```text
//!   empty members exchange proposals ──> the founder stores its own ──> its first call tells the others the chosen id
//!   a member that joins later gets the id when it is admitted
//! ```
//!
//! The id is stored with every vote, and a member stores a vote before it accepts entries. Calls and responses carry the
//! id, and messages with a different id are treated as lost. A group formed by an older version has the id 0, which is
//! omitted from messages.

use std::sync::{Arc, OnceLock};

use axum::extract::State;
use axum::response::Response;
use drover_proto::lineage::FORMATION_KEY;
use drover_proto::{ApiError, Code};
use tonic::Request;
use tonic::metadata::MetadataMap;

/// Metadata key for the callee, as `member` or `member/formation`. A new member may have the name and address of its
/// predecessor, and must not answer in its place. Versions without formations compare the whole value with their own
/// member id, so they refuse calls of other groups, too.
const TARGET_KEY: &str = "drover-member";
/// The `field` value of the error that rejects a call from another Raft group.
pub(crate) const FORMATION_FIELD: &str = "formation";

/// The id of this member's Raft group, once it is known. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Formation(Arc<OnceLock<u64>>);

impl Formation {
    /// A random id for a new group.
    pub(crate) fn propose() -> u64 {
        if drover_failpoints::seeded_bug("no-lineage-check") {
            return 0;
        }
        let random = getrandom::u64().expect("the kernel has random numbers since it booted");
        random.max(1)
    }

    /// Sets the Raft group id. Returns false and changes nothing if an id is already set.
    pub(crate) fn settle(&self, id: u64) -> bool {
        self.0.set(id).is_ok()
    }

    /// The Raft group id, or 0 if not known yet.
    pub(crate) fn id(&self) -> u64 {
        self.0.get().copied().unwrap_or(0)
    }

    /// Fails unless `theirs` is the id of this member's Raft group.
    pub(crate) fn check(&self, theirs: u64) -> Result<(), ApiError> {
        if self.0.get() == Some(&theirs) {
            return Ok(());
        }
        let message = "the two controllers belong to different formations of this cluster: stop the controllers from before the restore";
        Err(ApiError::new(Code::Denied, message).field(FORMATION_FIELD))
    }

    /// Refuses a response or a forwarded call of another group.
    pub(crate) fn check_metadata(&self, metadata: &MetadataMap) -> Result<(), ApiError> {
        let named = metadata.get(FORMATION_KEY);
        self.check(named.and_then(|id| id.to_str().ok()?.parse().ok()).unwrap_or(0))
    }

    /// Adds the group id to the metadata of a forwarded call.
    pub(crate) fn name_in(&self, metadata: &mut MetadataMap) {
        if self.id() != 0 {
            metadata.insert(FORMATION_KEY, self.id().into());
        }
    }

    /// A Raft call to the member `id` of this group.
    pub(crate) fn call_to<T>(&self, id: u64, message: T) -> Request<T> {
        let target = match self.id() {
            0 => id.into(),
            formation => format!("{id}/{formation}")
                .parse()
                .expect("digits and a slash are valid metadata"),
        };
        let mut request = Request::new(message);
        request.metadata_mut().insert(TARGET_KEY, target);
        request
    }
}

/// Returns the target member of a Raft call, if specified, and the Raft group id.
pub(crate) fn target_of<T>(request: &Request<T>) -> (Option<&str>, u64) {
    let target = request.metadata().get(TARGET_KEY);
    let target = target.map(|target| target.to_str().unwrap_or_default());
    match target.and_then(|target| target.split_once('/')) {
        Some((member, formation)) => (Some(member), formation.parse().unwrap_or(0)),
        None => (target, 0),
    }
}

/// Middleware that adds the group id to every response, including errors.
pub(crate) async fn name_formation(State(formation): State<Formation>, mut response: Response) -> Response {
    if formation.id() != 0 {
        response
            .headers_mut()
            .insert(FORMATION_KEY, formation.id().into());
    }
    response
}
