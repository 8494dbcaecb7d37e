//! A response that is kept for retries. It stays encoded until a retry needs it, because a decoded one takes over 10 KiB.

use std::sync::OnceLock;

use drover_proto::v1::{CommandResponse, RequestRecord};
use prost::Message;

#[derive(Clone, Debug)]
pub(crate) struct StoredResponse {
    /// Digest of the request's caller and body.
    pub(crate) digest: u64,
    encoded: Option<Vec<u8>>,
    decoded: OnceLock<Option<Box<CommandResponse>>>,
}

impl StoredResponse {
    pub(crate) fn new(record: &RequestRecord) -> Self {
        Self {
            digest: record.digest,
            encoded: record.response.as_ref().map(Message::encode_to_vec),
            decoded: OnceLock::new(),
        }
    }

    /// A copy of the response.
    pub(crate) fn decode(&self) -> Option<CommandResponse> {
        Some(CommandResponse::decode(self.encoded.as_deref()?).expect("this process has encoded it"))
    }

    /// The response, which stays decoded from now on.
    pub(crate) fn get(&self) -> Option<&CommandResponse> {
        self.decoded
            .get_or_init(|| self.decode().map(Box::new))
            .as_deref()
    }

    pub(crate) fn to_record(&self, request_id: &str) -> RequestRecord {
        RequestRecord {
            request_id: request_id.to_owned(),
            response: self.decode(),
            digest: self.digest,
        }
    }
}

/// Caches are ignored when states are compared.
impl PartialEq for StoredResponse {
    fn eq(&self, other: &Self) -> bool {
        (self.digest, &self.encoded) == (other.digest, &other.encoded)
    }
}
