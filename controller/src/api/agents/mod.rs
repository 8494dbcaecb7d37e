//! The service `Fleet`, for agents.
//!
//! | file | what |
//! | --- | --- |
//! | `fleet` | the service's methods |
//! | `registration` | registers hosts |
//! | `watch` | the long poll for the desired state |
//! | `jobs` | reports about jobs |
//! | `updates` | reports about updates of the operating system |
//! | `leave` | hosts that are shutting down |
//! | `pacing` | bounds the work for many agents |
//! | `lineage` | refuses agents of another or a later cluster |
//! | `identity` | checks which agent may act for a host |
//! | `sanitize` | removes control characters from reports |

pub(super) mod fleet;
pub(super) mod identity;
mod jobs;
mod leave;
pub(super) mod lineage;
pub(super) mod pacing;
pub(super) mod registration;
pub(super) mod sanitize;
mod updates;
mod watch;
