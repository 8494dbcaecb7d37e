//! A user who only asks what commands would do. The rule `dry-runs-change-nothing` looks for their request ids in the state.

use std::time::Duration;

use tokio::time::sleep;

use super::choices::Choices;
use super::commands::COMMANDS;
use super::{ATTEMPTS, OPEN, client, new_request_id, teams};
use crate::checks::DRY_RUN_PREFIX;
use crate::cluster::cluster;
use crate::kernel::{self, random};

pub const METHOD: &str = "DryRun";

/// Until `end`, sends dry runs of any command, also of those that have none and must be refused.
pub async fn keep_asking(end: Duration) {
    while let Some(command) = random::pick(COMMANDS).filter(|_| kernel::now() < end) {
        let open = OPEN.read().await;
        let id = format!("{DRY_RUN_PREFIX}{}", new_request_id());
        if let Some(request) = cluster().look(|state| (command.make)(&Choices(state), id)) {
            let token = cluster().look(teams::token).filter(|_| random::chance(35));
            let request = request.with_token(token).into_dry_run(command.method);
            // A refusal is a result too.
            let _ = client::call(METHOD, &request, ATTEMPTS).await;
        }
        drop(open);
        sleep(random::millis(0, 1_000)).await;
    }
}
