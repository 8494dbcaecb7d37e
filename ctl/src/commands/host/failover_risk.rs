//! Warnings about a host on which the failovers of other hosts depend.

use drover_proto::v1::Availability;

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::output::Output;

const NAME_OTHERS: &str = "name other hosts with `ctl cluster set --witness-hosts`, or run `ctl cluster set --witnesses controllers`";

/// Warns if no VM could fail over while the host's machine is off.
pub async fn warn_before_reboot(session: &Session, host: &str) {
    let found = availability(session).await;
    if blocks_failover(&found, host) {
        let remedy = match is_named_witness(&found, host) {
            true => NAME_OTHERS,
            false => "`ctl cluster status` shows the remedy",
        };
        Output::warn(&format!(
            "no VM can fail over while {host} is off, because a majority of the controllers or witnesses depends on it; {remedy}"
        ));
    }
}

/// Warns if the host is a named witness, because the cluster never replaces those.
pub async fn warn_before_removal(session: &Session, host: &str) {
    let found = availability(session).await;
    if is_named_witness(&found, host) {
        let effect = match blocks_failover(&found, host) {
            true => "its loss prevents failovers",
            false => "is not replaced automatically",
        };
        Output::warn(&format!("{host} is a named witness, and {effect}; {NAME_OTHERS}"));
    }
}

/// Never fails, because the command does not depend on the answer.
async fn availability(session: &Session) -> Availability {
    match session.client.cluster(false, RetryPolicy::ONE_ROUND).await {
        Ok(cluster) => cluster.availability.unwrap_or_default(),
        Err(failure) => {
            let why = failure.message;
            Output::warn(&format!(
                "cannot check whether failovers depend on this host: {why}"
            ));
            Availability::default()
        }
    }
}

fn blocks_failover(found: &Availability, host: &str) -> bool {
    found.blocks_failover.iter().any(|loss| loss == host)
}

fn is_named_witness(found: &Availability, host: &str) -> bool {
    let mut named = found.witness_choice.iter().flat_map(|choice| &choice.hosts);
    named.any(|name| name == host)
}
