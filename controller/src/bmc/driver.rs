//! The operations that the controller needs of a BMC, independent of its protocol.

use std::time::Duration;

use drover_proto::v1::{BmcLogin, BmcSystem};
use drover_proto::{ApiError, Code};

/// Timeout of one request. A busy BMC may take many seconds to respond.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a request's TCP connection. Even a busy BMC accepts it at once, unlike one without power.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

/// The power state that a BMC reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Power {
    /// The machine is off.
    Off,
    /// Any other power state, with the name that the BMC reported.
    Other(String),
}

/// A reset command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// Switch off immediately.
    ForceOff,
    /// Switch on.
    On,
}

/// Why a call has failed, with a message that names the BMC.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BmcError {
    /// The BMC has refused the login. Another attempt within a minute could lock the account.
    #[error("{0}")]
    LoginRejected(String),
    /// The BMC has understood the command, but does not execute it in its current state.
    #[error("{0}")]
    Refused(String),
    /// The BMC reports "off" for a host that is up.
    #[error(
        "the BMC reports that its machine is off, but the host is up: it is the BMC of another machine, or has lost track of its own"
    )]
    MisreportsOff,
    /// The request may have reached the BMC, which may still execute it.
    #[error("{0}")]
    NoAnswer(String),
    /// Any other failure. The command may have taken effect already.
    #[error("{0}")]
    Other(String),
}

impl From<BmcError> for ApiError {
    fn from(error: BmcError) -> Self {
        Self::new(Code::BmcFailed, error.to_string())
    }
}

/// The BMC of one machine. Each request ends within [`REQUEST_TIMEOUT`].
#[tonic::async_trait]
pub trait Bmc: Send + Sync {
    /// Reads the power state.
    async fn power(&self) -> Result<Power, BmcError>;

    /// Reads the power state and, from the same response, which machine has it. `None`: the protocol does not tell.
    async fn read(&self) -> Result<(Power, Option<BmcSystem>), BmcError> {
        Ok((self.power().await?, None))
    }

    /// Switches the machine off or on. After [`Bmc::read`], the command is sent at once, and only once.
    async fn reset(&self, to: Reset) -> Result<(), BmcError>;

    /// Like [`Bmc::power`], but fails if the BMC shows that it would not switch the machine off. Changes nothing.
    async fn check(&self) -> Result<Power, BmcError> {
        self.power().await
    }
}

/// Creates clients for BMCs.
pub trait Bmcs: Send + Sync {
    /// A client for the BMC at `url`. Sends no request.
    ///
    /// # Errors
    /// `invalid_argument`: the URL or the certificate is invalid.
    fn open(&self, url: &str, login: &BmcLogin) -> Result<Box<dyn Bmc>, ApiError>;
}
