//! The vCPUs: their threads, visible features and state, the interrupt controllers, and the guest's clocks.

pub mod arch_capabilities;
pub mod clock;
pub mod features;
pub mod host;
pub mod irqchip;
pub mod kvm_cpu;
pub mod kvmclock;
mod lapic;
pub mod msrs;
pub mod profile;
pub mod reset;
pub mod state;
pub mod throttle;
pub mod topology;
pub(crate) mod transfer;
mod tsc_rate;
pub mod vcpu;

use drover_proto::{ApiError, Code};

fn kvm_fault(what: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::GuestKvmFailure, format!("KVM: {what}: {error}"))
}
