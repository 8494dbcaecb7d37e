//! The messages between the agent and the update service: one request and one answer for each connection.
//!
//! A request is one line of JSON. The client then keeps its side open, because closing it withdraws the request. The answer is
//! a protobuf message after its length. An upgrade replaces both sides while they run, so existing fields must not change.

use drover_proto::v1::HostUpdates;
use serde::{Deserialize, Serialize};

/// Maximum size of a request with its line break, in bytes.
pub(super) const REQUEST_BYTES_MAX: u64 = 512;
/// Maximum size of an answer, in bytes.
pub(super) const ANSWER_BYTES_MAX: u64 = 64 * 1024;
/// Maximum length of an order's id.
const ORDER_BYTES_MAX: usize = 128;

/// A request to the update service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "`UpdateOrder` describes the fields")]
pub enum Request {
    /// Counts the pending updates. With `refresh`, fetches the lists of packages first.
    Check { refresh: bool },
    /// Refreshes the lists of packages, and downloads the updates.
    Download { order: String, with_drover: bool },
    /// Installs the updates.
    Install { order: String, with_drover: bool },
    /// Reboots the machine, unless it has another boot id or runs a VMM.
    Reboot { order: String, boot_id: String },
}

/// The update service's answer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {
    /// The host's needs after a check, a download or an installation, also after a failed one.
    #[prost(message, optional, tag = "1")]
    pub updates: Option<HostUpdates>,
    /// Why the order has failed, or why the request is invalid.
    #[prost(string, optional, tag = "2")]
    pub failure: Option<String>,
}

impl Request {
    /// The id of the order; `None` for a check.
    pub fn order(&self) -> Option<&str> {
        match self {
            Self::Check { .. } => None,
            Self::Download { order, .. } | Self::Install { order, .. } | Self::Reboot { order, .. } => {
                Some(order)
            }
        }
    }

    /// Parses a line with its line break. The error does not quote the line, which is untrusted.
    pub(super) fn parse(line: &[u8]) -> Result<Self, String> {
        let is_id = |id: &str| {
            (1..=ORDER_BYTES_MAX).contains(&id.len())
                && id.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
        };
        let request = (line.strip_suffix(b"\n")).and_then(|json| serde_json::from_slice::<Self>(json).ok());
        match request {
            Some(request) if request.order().is_none_or(is_id) => Ok(request),
            Some(_) => Err(format!(
                "invalid request: an order's id must have 1 to {ORDER_BYTES_MAX} digits and hyphens"
            )),
            None => Err(format!(
                "invalid request: expected one line of JSON with a known action and its fields, of at most {REQUEST_BYTES_MAX} bytes"
            )),
        }
    }
}

impl Answer {
    /// An answer that has only a failure.
    pub fn failed(why: String) -> Self {
        Self {
            updates: None,
            failure: Some(why),
        }
    }
}
