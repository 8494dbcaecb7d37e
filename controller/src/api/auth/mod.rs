//! Who calls, and what they may do.
//!
//! | file | what |
//! | --- | --- |
//! | `caller` | identifies callers |
//! | `access` | who may call what |
//! | `visible` | what lists show |
//! | `redact` | removes other teams from answers and refusals |
//! | `render` | the same for typed messages |
//! | `redact_text` | the same for messages that were stored without arguments |
//! | `users` | users |
//! | `tokens` | tokens |
//! | `quotas` | quotas of teams |
//! | `join_tokens` | tokens for new machines |
//! | `log_in` | log-ins |
//! | `passwords` | hashes passwords |
//! | `secrets` | makes the secrets of tokens |
//! | `attempts` | limits guesses |

pub(super) mod access;
pub mod attempts;
pub(super) mod caller;
pub(super) mod join_tokens;
pub(super) mod log_in;
pub(super) mod passwords;
pub(super) mod quotas;
mod redact;
mod redact_text;
mod render;
pub(super) mod secrets;
pub(super) mod tokens;
pub(super) mod users;
pub(super) mod visible;
