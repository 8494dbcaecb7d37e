//! Compares the lineage that an agent has registered with to the cluster's. An agent obeys any controller that
//! responds, so only controllers of its lineage may respond.
//!
//! | this cluster is | registration | other calls |
//! | --- | --- | --- |
//! | the same | accepted | answered |
//! | a later restore of it | accepted with a report of its VMs | `host_not_found`: the agent registers here |
//! | an earlier one | `denied` | `denied`: the agent tries the next controller |
//! | another one with the same id | accepted if no VM runs there | `denied` |

use drover_failpoints::seeded_bug;
use drover_proto::lineage::LINEAGE_FIELD;
use drover_proto::v1::Lineage;
use drover_proto::{ApiError, Code};

const FOREIGN: &str = "VMs of another cluster with this id are running here. They keep running until its backup is restored in this one (`ctl cluster restore`)";
const OUTDATED: &str = "the cluster was restored from a backup since, so these controllers are outdated: stop them. If they are the newest, an earlier restore had a wrong clock: delete cluster.json in this host's data_dir and restart its agent";

fn is_foreign(own: Lineage, known: Lineage) -> bool {
    // A cluster that was restored from a very old backup has no lineage of its own.
    let has_none = own.formed_ms == 0 && own.restores > 0;
    known.formed_ms != 0 && known.formed_ms != own.formed_ms && !has_none
}

fn is_outdated(own: Lineage, known: Lineage) -> bool {
    own.formed_ms == known.formed_ms && own.restores < known.restores
}

fn denied(why: &str) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Denied, why).field(LINEAGE_FIELD))
}

/// Refuses a host that belongs to a newer restore of this cluster, or whose VMs belong to another cluster.
pub(crate) fn check_registration(
    own: Lineage,
    known: Option<Lineage>,
    has_runs: bool,
) -> Result<(), ApiError> {
    let known = known.unwrap_or_default();
    if is_outdated(own, known) && (has_runs || !seeded_bug("no-lineage-check")) {
        return denied(OUTDATED);
    }
    if is_foreign(own, known) && has_runs {
        return denied(FOREIGN);
    }
    Ok(())
}

/// Rejects a call other than registration if the agent registered with another lineage.
pub(crate) fn check_call(own: Lineage, known: Option<Lineage>) -> Result<(), ApiError> {
    let Some(known) = known.filter(|known| *known != Lineage::default()) else {
        return Ok(());
    };
    if is_outdated(own, known) {
        return denied(OUTDATED);
    }
    if is_foreign(own, known) {
        return denied(
            "this host has registered with another cluster with this id; it can change over when no VM runs on it, or after `ctl cluster restore`",
        );
    }
    if own.restores > known.restores {
        let message =
            "the cluster was restored from a backup since this host has registered; register it again";
        return Err(ApiError::new(Code::HostNotFound, message).field("host"));
    }
    Ok(())
}
