//! How a guest ended, whoever noticed it: a vCPU, a device, or KVM.

use drover_proto::ApiError;

/// How a guest ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestEnd {
    /// It shut down by itself.
    Exited,
    /// It cannot continue.
    Failed(ApiError),
}
