//! Keys of the responses that are cached for retries. Users choose their request ids, so two users' ids may collide.

use drover_proto::v1::CommandResponse;

use crate::levels::USERS_REQUEST_IDS;
use crate::state::State;

/// Separates the request id from the user name in a key. No user name contains it.
const SEPARATOR: char = '\n';

impl State {
    /// The cache key for a new response. Responses from before [`USERS_REQUEST_IDS`] stay keyed by request id alone.
    pub(crate) fn request_key(&self, caller: &str, request_id: &str) -> String {
        if self.feature_level() >= USERS_REQUEST_IDS && caller.starts_with("user/") {
            return format!("{request_id}{SEPARATOR}{caller}");
        }
        request_id.to_owned()
    }

    /// The cached response to the caller's request with this id.
    pub fn answer_to(&self, caller: &str, request_id: &str) -> Option<&CommandResponse> {
        let own = self.requests.by_id.get(&self.request_key(caller, request_id));
        // Ignore an id that contains the separator, because it could match another user's cache key.
        let older = self.requests.by_id.get(request_id);
        let older = older.filter(|_| !request_id.contains(SEPARATOR));
        own.or(older)?.get()
    }

    /// The request ids of all cached responses, for all callers.
    pub fn answered_ids(&self) -> impl Iterator<Item = &str> {
        let keys = self.requests.order.iter();
        keys.map(|key| key.rsplit_once(SEPARATOR).map_or(key.as_str(), |(id, _)| id))
    }
}
