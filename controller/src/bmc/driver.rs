//! The operations that the controller needs of a BMC, independent of its protocol.

use drover_proto::ApiError;
use drover_proto::v1::BmcLogin;

/// The power state that a BMC reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Power {
    /// The machine is off.
    Off,
    /// Any other state, as the BMC calls it.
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

/// The BMC of one machine. Calls end within seconds; all errors have the code `bmc_failed`.
#[tonic::async_trait]
pub trait Bmc: Send + Sync {
    /// Reads the power state.
    async fn power(&self) -> Result<Power, ApiError>;

    /// Switches the machine off or on.
    async fn reset(&self, to: Reset) -> Result<(), ApiError>;
}

/// Creates clients for BMCs.
pub trait Bmcs: Send + Sync {
    /// A client for the BMC at `url`. Sends no request.
    ///
    /// # Errors
    /// `invalid_argument`: the URL or the certificate is invalid.
    fn open(&self, url: &str, login: &BmcLogin) -> Result<Box<dyn Bmc>, ApiError>;
}
