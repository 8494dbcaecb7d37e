//! The operations that the controller needs of a BMC, independent of its protocol.

use drover_proto::v1::{BmcLogin, BmcSystem};
use drover_proto::{ApiError, Code};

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
    /// The credentials are wrong. Further attempts would lock the account.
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
    /// Any other failure. The command may still have taken effect.
    #[error("{0}")]
    Other(String),
}

impl From<BmcError> for ApiError {
    fn from(error: BmcError) -> Self {
        Self::new(Code::BmcFailed, error.to_string())
    }
}

/// The BMC of one machine. Each request ends within seconds.
#[tonic::async_trait]
pub trait Bmc: Send + Sync {
    /// Reads the power state.
    async fn power(&self) -> Result<Power, BmcError>;

    /// Reads the power state and, from the same response, which machine has it. `None`: the protocol does not tell.
    async fn read(&self) -> Result<(Power, Option<BmcSystem>), BmcError> {
        Ok((self.power().await?, None))
    }

    /// Switches the machine off or on.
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
