//! Single sign-on: the authorization code flow of OpenID Connect Core 1.0, section 3.1, with PKCE (RFC 7636).
//!
//! This crate identifies a user and the user's groups; the controller manages users, roles and sessions. Calls block,
//! so async code should use `spawn_blocking`.
//!
//! It is a crate of its own so that the library's generic code is not compiled with every change of the controller.

mod config;
mod error;
mod http;
mod person;
mod provider;

pub use config::Config;
pub use error::OidcError;
pub use person::Person;
pub use provider::{CALLBACK_PATH, Provider};
