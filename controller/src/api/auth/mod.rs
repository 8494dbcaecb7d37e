//! Authentication and authorization.
//!
//! | file | what |
//! | --- | --- |
//! | `caller` | identifies callers |
//! | `access` | access control for methods |
//! | `visible` | filters lists by the caller's roles |
//! | `redact` | removes other teams' data from responses and errors |
//! | `render` | redacts typed messages |
//! | `redact_text` | redacts messages that were stored without arguments |
//! | `users` | users |
//! | `tokens` | tokens |
//! | `join_tokens` | tokens for new machines |
//! | `log_in` | log-ins |
//! | `own_password` | users change their own passwords |
//! | `passwords` | hashes passwords |
//! | `secrets` | makes the secrets of tokens |

pub(super) mod access;
pub(super) mod caller;
pub(super) mod join_tokens;
pub(super) mod log_in;
pub(super) mod own_password;
pub(super) mod passwords;
mod redact;
mod redact_text;
mod render;
pub(super) mod secrets;
pub(super) mod tokens;
pub(super) mod users;
pub(super) mod visible;
