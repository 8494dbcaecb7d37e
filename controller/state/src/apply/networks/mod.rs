//! Networks, NICs, gateways and firewall policies. `crate::networks` and `crate::firewall` have the rules.

mod firewall;
mod former_nics;
mod forwards;
mod gateways;
mod host_bridges;
mod lifecycle;
mod nics;
