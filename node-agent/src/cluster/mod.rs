//! Implements the host's cluster membership: calls to the [`controllers`], the [`loops`] that register the host, renew
//! its [`grants`] and watch its desired state, and the [`service`] that the controllers call.

pub(crate) mod certificate;
pub(crate) mod connections;
pub mod contact;
pub mod controllers;
pub mod grants;
pub(crate) mod health;
pub(crate) mod leave;
pub mod lineage;
pub mod lineage_link;
pub(crate) mod load;
pub mod loops;
pub(crate) mod revocations;
pub mod runs;
mod second_link;
pub mod service;
pub(crate) mod transfers;
