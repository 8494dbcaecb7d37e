//! Tests networks, NICs, gateways and firewall policies.

pub mod firewall;
mod firewall_gateways;
pub mod gateway_choice;
mod gateways;
mod lifecycle;
mod named_addresses;
pub mod nat_options;
pub mod nic_options;
mod nics;
