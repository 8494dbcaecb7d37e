//! The Ceph daemons of a host that is drained, restored or removed.

use drover_proto::v1::{self, DrainPhase};
use drover_views::{CephClusterView, CephDaemonView, CephPhase};

use crate::commands::Session;
use crate::failure::Result;
use crate::output::Output;
use crate::wait::{Deadline, POLL_INTERVAL, Wait, WaitStatus};

/// Whether the host runs Ceph, and its drain does not ask Ceph.
pub fn are_ignored(host: &v1::Host) -> bool {
    host.ceph.is_some() && host.drain.as_ref().is_some_and(|drain| drain.ignore_ceph)
}

/// Waits until a restored host has returned the maintenance permit. The permit also returns after a time limit, so this
/// warns of daemons that are not up.
pub async fn await_return(session: &Session, name: &str, deadline: Deadline) -> Result<v1::Host> {
    let wait = Wait {
        sequel: "the host takes VMs again, `ctl ceph status` shows its daemons".to_owned(),
        interval: POLL_INTERVAL * 5,
        ..Wait::new(session.out, format!("the Ceph daemons of {name}"), deadline)
    };
    let status = |host: &v1::Host| {
        // A new drain keeps the permit.
        let is_drained_again = matches!(
            host.drain.as_ref().map(v1::Drain::phase),
            Some(DrainPhase::Moving | DrainPhase::Empty | DrainPhase::Failed)
        );
        match host.ceph {
            Some(ceph) if ceph.has_permit && !is_drained_again => WaitStatus::Pending(String::new()),
            _ => WaitStatus::Done,
        }
    };
    let host = wait
        .until(async || session.client.host(name).await, status)
        .await?;
    for daemon in read(session, name).await {
        let state = match (daemon.phase, daemon.up) {
            (CephPhase::Joining | CephPhase::Leaving | CephPhase::Purging, _) | (_, Some(true)) => continue,
            (_, Some(false)) => "is down",
            (_, None) => "is in an unknown state",
        };
        Output::warn(&format!(
            "{} on {name} {state}; see `ctl ceph status`",
            daemon.name
        ));
    }
    Ok(host)
}

/// Says what becomes of the daemons of a host that was just removed.
pub async fn report_removal(session: &Session, name: &str) {
    let daemons = read(session, name).await;
    let names: Vec<&str> = daemons.iter().map(|daemon| daemon.name.as_str()).collect();
    session.out.note(&match names.is_empty() {
        // The cluster forgets the daemons of a Ceph that it does not manage.
        true => format!(
            "{name} ran Ceph daemons; unless `ctl ceph join` set them up, remove them with Ceph's tools"
        ),
        false => format!(
            "the Ceph daemons of {name} are being removed ({}); `ctl ceph status` shows the progress",
            names.join(", ")
        ),
    });
}

/// Never fails, because the command's change has been made.
async fn read(session: &Session, host: &str) -> Vec<CephDaemonView> {
    match session.client.ceph().await {
        Ok(ceph) => {
            let daemons = ceph.clusters.iter().flat_map(CephClusterView::daemons);
            daemons
                .filter(|daemon| daemon.host.as_deref() == Some(host))
                .cloned()
                .collect()
        }
        Err(failure) => {
            Output::warn(&format!(
                "cannot check the Ceph daemons of {host}: {}",
                failure.message
            ));
            Vec::new()
        }
    }
}
