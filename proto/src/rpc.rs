//! A type for each method of the service `Controller`, generated from its definition in controller.proto.

use prost::Message;

use crate::levels::Leveled;
use crate::unary::Payload;
use crate::v1;

/// The callers that may use a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// Every user; the handler refuses requests about other users.
    Anybody,
    /// Users with at least this role.
    Role(v1::Role),
    /// Controllers, for a caller who is not identified yet, or for root on their machine.
    Controllers,
}

/// The properties of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Method {
    /// The method's name, such as `StartVm`.
    pub name: &'static str,
    /// The method's HTTP/2 request path.
    pub path: &'static str,
    /// The callers that may use the method.
    pub who: Who,
    /// Whether the method changes the cluster.
    pub is_change: bool,
    /// Whether the method `DryRun` accepts it.
    pub has_dry_run: bool,
}

/// A method of the service `Controller`.
pub trait Rpc: Send + Sync + 'static {
    /// The method's properties.
    const METHOD: Method;
    /// The request type, or the message type of a request stream.
    type Request: Message + Payload + Leveled + Clone;
    /// The response type, or the message type of a response stream.
    type Response: Message + Payload + Default;

    /// The id of a change, by which a repeated request is recognized.
    fn request_id(_: &mut Self::Request) -> Option<&mut String> {
        None
    }

    /// The side effects in the response to a change.
    fn side_effects(_: &mut Self::Response) -> Option<&mut Vec<v1::SideEffect>> {
        None
    }

    /// Whether any controller may answer from its own state.
    fn allows_stale(_: &Self::Request) -> bool {
        false
    }

    /// How long a long poll asks to wait, in milliseconds.
    fn wait_ms(_: &Self::Request) -> u32 {
        0
    }
}

include!(concat!(env!("OUT_DIR"), "/methods.rs"));
