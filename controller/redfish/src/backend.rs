//! The controller interface that the Redfish service uses.

use std::net::IpAddr;

use axum::body::{Body, Bytes};
use axum::http::Extensions;
use drover_proto::ApiError;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    ConnectPortResponse, ConnectScreenResponse, CreatedToken, Event, ExportVolumeResponse, Role,
};
use futures_util::stream::BoxStream;
use tonic::Status;

type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// The handlers of the service `Controller`.
pub type Operations = dyn Controller<
        ConnectPortStream = Responses<ConnectPortResponse>,
        ConnectScreenStream = Responses<ConnectScreenResponse>,
        ExportVolumeStream = Responses<ExportVolumeResponse>,
    >;

/// The controller operations that the Redfish service depends on.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    /// The controller's handlers. They take the caller from the extensions of a request.
    fn operations(&self) -> &Operations;

    /// The owner of a token.
    ///
    /// # Errors
    /// `unauthenticated`, or `no_leader` from a controller that is cut off.
    async fn authenticate(&self, token: &str, from: IpAddr) -> Result<Box<dyn Caller>, ApiError>;

    /// Checks a password, subject to the log-in rate limit, and creates a session for [`Backend::authenticate`].
    async fn log_in(&self, name: &str, password: &str, from: IpAddr) -> Result<CreatedToken, ApiError>;

    /// Reads a request body of at most `bytes_max` bytes, subject to the per-caller limits of `sender`.
    async fn read_body(&self, sender: String, body: Body, bytes_max: usize) -> Result<Bytes, Status>;
}

/// The content of a CD-ROM drive.
#[derive(Clone, Copy, Debug)]
pub enum Cd<'a> {
    /// The drive is empty.
    None,
    /// The name of an image in the library.
    Image(&'a str),
    /// A file to download.
    Url(&'a str),
}

/// A user authenticated by a token.
#[tonic::async_trait]
pub trait Caller: Send + Sync {
    /// The user's name.
    fn name(&self) -> &str;

    /// Whether the token has this role, or a higher one, for the whole cluster.
    fn has_cluster_role(&self, role: Role) -> bool;

    /// The extensions of a request on behalf of this user. `if_match`: the revision that the object must still have.
    fn extensions(&self, if_match: Option<String>) -> Extensions;

    /// Streams the user's visible events after `after`, or only new ones, while the token is valid. Also returns the
    /// sequence number after which the stream starts. `None`: events were lost.
    async fn events(&self, after: Option<u64>) -> Result<Option<(u64, BoxStream<'static, Event>)>, ApiError>;

    /// Changes a VM's CD.
    async fn change_cd(&self, vm: &str, cd: Cd<'_>) -> Result<(), ApiError>;
}
