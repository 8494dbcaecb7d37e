//! A vCPU's visible features, its state, and the guest's clocks.

pub mod arch_capabilities;
pub mod clock;
pub mod features;
pub mod host;
pub mod kvm_cpu;
pub mod kvmclock;
mod lapic;
pub mod msrs;
pub mod profile;
pub mod state;
pub mod topology;
mod tsc_rate;

use drover_proto::{ApiError, Code};

fn kvm_fault(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::GuestKvmFailure, format!("KVM: {what}: {error}"))
}
