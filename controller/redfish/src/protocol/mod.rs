//! The rules of DSP0266 that hold for all resources.

pub(crate) mod auth;
pub(crate) mod call;
pub(crate) mod fault;
pub(crate) mod input;
pub(crate) mod resource;
pub(crate) mod route;
pub(crate) mod schema;
pub(crate) mod side_effects;
