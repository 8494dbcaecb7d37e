//! How a request reaches its handler on the leader.
//!
//! | file | what |
//! | --- | --- |
//! | `clients` | the service `Controller`: the handler of each method |
//! | `requests` | users' reads, changes and other calls |
//! | `on_leader` | answers a request, or forwards it to the leader |
//! | `channels` | connections to controllers and agents |
//! | `actions` | audits changes that are made outside the replicated state |
//! | `dry_run` | applies a change to a copy of the state |
//! | `overload` | bounds the requests in progress |
//! | `turns` | a queue that is fair to callers |
//! | `places` | bounds the screens and exports in use |
//! | `shown` | builds responses |
//! | `side_effects` | collects the side effects of a call or of a REST request |

pub(super) mod actions;
pub(super) mod channels;
pub(super) mod clients;
pub(super) mod dry_run;
pub(super) mod levels;
pub(super) mod on_leader;
pub(super) mod overload;
pub(super) mod places;
pub(super) mod requests;
pub(super) mod shown;
pub(super) mod side_effects;
pub(super) mod turns;
