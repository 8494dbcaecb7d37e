//! Registers hosts. The agent also reports which cluster it knows and whether VMs run, so that a new cluster never
//! stops the VMs of another one.
//!
//! ```text
//!   same cluster ────────────────────────────────────────> registered
//!   same cluster, restored since ── reports its VMs ─────> adopted, then registered
//!   another cluster with the same id, and VMs are running ──> refused: they keep running and wait for the backup
//! ```
//!
//! Boot ids have no order, and a request can arrive after its sender has rebooted. So an agent replaces another boot only
//! by repeating that boot's id, which proves that it was alive after that boot had registered.
//!
//! A host that was removed and joins again may still have a keeper with its old terms, whose witnesses the leader would not
//! query. An agent whose keeper may have terms therefore names its own boot as the known one. If the cluster has no such
//! host, the request is refused, and the agent kills the keeper first. A restored cluster gets the terms in the report.

use std::time::{Duration, Instant};

use drover_proto::levels::Leveled;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, HostRuns, HostSpec, RegisterHostRequest, RegisterHostResponse, UpdateHost, VmRef, VmRun,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::levels::HOST_UPDATES;
use prost::Message;
use tokio::time::timeout;

use super::identity::refuse_removed;
use super::lineage::check_registration;
use crate::api::calls::on_leader::Call;
use crate::pieces::pieces;
use crate::releases::check_agent;

/// Maximum number of epochs in one command.
const EPOCHS_AT_ONCE_MAX: usize = 2_000;
/// Maximum size of the VM runs in one command, in bytes. Several commands share a log entry.
const RUNS_BYTES_MAX: usize = 256 << 10;

pub(crate) async fn register_host(
    call: Call,
    request: RegisterHostRequest,
) -> Result<RegisterHostResponse, ApiError> {
    let Some(mut spec) = request.spec else {
        let message = "spec is missing";
        return Err(ApiError::new(Code::InvalidArgument, message).field("spec"));
    };
    call.caller.check_speaks_for(&spec.name)?;
    let (awaits_runs, known_boot_id, level) = call.api.consensus.read(|state| {
        spec.strip_to(state.feature_level());
        spec.lacks_restic &= spec.supports_backups;
        spec.supports_backup_options &= spec.supports_backups;
        if spec.certificate_authority.len() > drover_pki::KEY_ID_BYTES_MAX {
            spec.certificate_authority.clear();
        }
        refuse_removed(state, &call.caller)?;
        check_takeover(&call, state, &spec)?;
        check_registration(state.lineage(), request.lineage, request.has_runs)?;
        check_has_vms(state, &spec.name, request.has_runs)?;
        let known = state.host(&spec.name).and_then(|host| host.spec.as_ref());
        let known_boot_id = known.map(|known| known.boot_id.clone());
        Ok::<_, ApiError>((
            state.awaits_report_of(&spec.name),
            known_boot_id,
            state.feature_level(),
        ))
    })?;
    let host = spec.name.clone();
    match check_agent(&spec) {
        Err(fault) if known_boot_id.is_none() && !awaits_runs => return Err(fault),
        Err(fault) => tracing::warn!("{}", fault.message),
        Ok(()) => {}
    }
    match (&known_boot_id, &request.known_boot_id) {
        (None, Some(assumed)) if !awaits_runs && !assumed.is_empty() && *assumed == spec.boot_id => {
            let message = format!("the cluster does not know {host}: its keeper must drop its terms first");
            return Err(ApiError::new(Code::HostNotFound, message).field("known_boot_id"));
        }
        (Some(known), Some(repeated)) if !known.is_empty() && ![repeated, &spec.boot_id].contains(&known) => {
            return Ok(RegisterHostResponse {
                known_boot_id: known.clone(),
                ..RegisterHostResponse::default()
            });
        }
        _ => {}
    }
    // Below this feature level, `apply` does not compare boot IDs.
    let known_boot_id = (level >= HOST_UPDATES).then(|| known_boot_id.unwrap_or_default());
    match request.runs {
        _ if !awaits_runs => commit(&call, &host, registration(spec, known_boot_id)).await?,
        None if request.lineage.is_none() => {
            let message = format!(
                "the cluster is being restored, but the agent on {} is too old to report its VMs: upgrade it; the VMs keep running",
                spec.name
            );
            return Err(ApiError::new(Code::ProtocolVersion, message).field("spec.version"));
        }
        None => {
            return Ok(RegisterHostResponse {
                tell_runs: true,
                cluster_id: call.api.cluster.clone(),
                lineage: Some(call.api.consensus.read(State::lineage)),
                ..RegisterHostResponse::default()
            });
        }
        Some(runs) => adopt(&call, spec, known_boot_id, runs).await?,
    }
    let leases = &call.api.memory.leases;
    leases.note_registration(call.term, &host, Instant::now());
    let (settings, lineage, terms) = call.api.consensus.read(|state| {
        let terms = state.host(&host).map(|host| host.terms.clone());
        (*state.settings(), state.lineage(), terms.unwrap_or_default())
    });
    Ok(RegisterHostResponse {
        settings: Some(settings),
        cluster_id: call.api.cluster.clone(),
        lineage: Some(lineage),
        feature_level: level,
        supported_feature_level: drover_state::levels::FEATURE_LEVEL,
        terms,
        ..RegisterHostResponse::default()
    })
}

/// Checks that the agent may act for the host, and remembers a refused new boot.
fn check_takeover(call: &Call, state: &State, spec: &HostSpec) -> Result<(), ApiError> {
    drover_state::check_takeover(state, &spec.name, &spec.boot_id, &spec.installation).inspect_err(|_| {
        let known = state.host(&spec.name).and_then(|host| host.spec.as_ref());
        if known.is_some_and(|known| drover_state::id_changed(&known.boot_id, &spec.boot_id)) {
            call.api.memory.witnesses.note_reboot(&spec.name, Instant::now());
        }
    })
}

/// Proposes the command that completes a registration. The host's timeout starts only afterwards, however long that takes.
///
/// The exception is a registered host with runs. Its heartbeats do not wait for the registration, and an agent that only ever
/// registers must not prevent the failover.
async fn commit(call: &Call, host: &str, kind: Kind) -> Result<(), ApiError> {
    let mut proposal = call.propose("", kind);
    let has_runs = |state: &State| !state.awaits_report_of(host) && state.has_runs(host);
    if call.api.consensus.read(has_runs) {
        return proposal.await.map(drop);
    }
    let interval = Duration::from_millis(call.api.consensus.read(|state| state.settings().heartbeat_ms));
    let note_contact = || call.api.memory.leases.note(call.term, host, Instant::now());
    loop {
        note_contact();
        if let Ok(outcome) = timeout(interval, &mut proposal).await {
            note_contact();
            return outcome.map(drop);
        }
    }
}

fn registration(spec: HostSpec, known_boot_id: Option<String>) -> Kind {
    match known_boot_id {
        None => Kind::RegisterHost(spec),
        Some(known_boot_id) => Kind::UpdateHost(UpdateHost {
            spec: Some(spec),
            known_boot_id,
        }),
    }
}

/// Refuses an unknown host with VMs while this cluster has none: the VMs must belong to another cluster.
fn check_has_vms(state: &State, host: &str, has_runs: bool) -> Result<(), ApiError> {
    let is_known = state.host(host).is_some() || state.removed_ms(host).is_some();
    if !has_runs || is_known || state.recovery().is_some() || state.vms().next().is_some() {
        return Ok(());
    }
    let why = "VMs are running here, but this cluster has none. They keep running until the backup of their cluster is restored (`ctl cluster restore`)";
    Err(ApiError::new(Code::Denied, why).field("has_runs"))
}

async fn adopt(
    call: &Call,
    spec: HostSpec,
    mut known_boot_id: Option<String>,
    mut runs: HostRuns,
) -> Result<(), ApiError> {
    let unknown = call.api.consensus.read(|state| {
        call.api
            .memory
            .reported_folders
            .complete(state, &mut runs.volumes);
        state.keep_pool_news(&mut runs);
        runs.strip_to(state.feature_level());
        let all = runs.vms.iter_mut().chain(&mut runs.ending);
        all.for_each(clear_transient_fields);
        let is_unknown = |run: &&VmRun| run.desired.is_none() && state.vm(&run.vm).is_none();
        runs.vms.iter().find(is_unknown).map(|run| run.vm.clone())
    });
    if let Some(vm) = unknown {
        let message = format!(
            "{} runs {vm}, which is not in the backup and unknown to its agent: the VM keeps running, and the host cannot join until you have ended its VMM",
            spec.name
        );
        return Err(ApiError::new(Code::VmNotFound, message).field("runs"));
    }
    let all: Vec<VmRef> = runs.vms.iter().map(named).collect();
    let seen = runs.highest.chunks(EPOCHS_AT_ONCE_MAX).map(|highest| HostRuns {
        highest: highest.to_vec(),
        ..HostRuns::default()
    });
    let reported = split_runs(runs.vms).into_iter().map(|vms| HostRuns {
        vms,
        ..HostRuns::default()
    });
    let ending = split_runs(runs.ending).into_iter().map(|ending| HostRuns {
        ending,
        ..HostRuns::default()
    });
    // Propose the pools' volumes before the VM runs, because the volumes are needed to detect outdated runs.
    let pools = pieces(runs.volumes, RUNS_BYTES_MAX, Message::encoded_len);
    let pools = pools.into_iter().map(|volumes| HostRuns {
        volumes,
        ..HostRuns::default()
    });
    let numbers = (runs.last_snapshot > 0).then(|| HostRuns {
        last_snapshot: runs.last_snapshot,
        ..HostRuns::default()
    });
    let copies = pieces(runs.snapshot_copies, RUNS_BYTES_MAX, Message::encoded_len).into_iter();
    let copies = copies.map(|snapshot_copies| HostRuns {
        snapshot_copies,
        ..HostRuns::default()
    });
    for runs in pools
        .chain(copies)
        .chain(numbers)
        .chain(reported)
        .chain(ending)
        .chain(seen)
    {
        let piece = AdoptHost {
            spec: Some(spec.clone()),
            runs: Some(runs),
            known_boot_id: known_boot_id.clone(),
            ..AdoptHost::default()
        };
        call.propose("", Kind::AdoptHost(piece)).await?;
        known_boot_id = known_boot_id.map(|_| spec.boot_id.clone());
    }
    let host = spec.name.clone();
    let last = AdoptHost {
        spec: Some(spec),
        runs: (!runs.terms.is_empty()).then_some(HostRuns {
            terms: runs.terms,
            ..HostRuns::default()
        }),
        last: true,
        all,
        known_boot_id,
    };
    commit(call, &host, Kind::AdoptHost(last)).await
}

/// Clears the fields of `run` that became obsolete when the cluster was lost, or that are too large for a command.
fn clear_transient_fields(run: &mut VmRun) {
    let Some(desired) = &mut run.desired else { return };
    desired.unresponsive = false;
    desired.source_addr.clear();
    if let Some(firewall) = &mut desired.firewall
        && firewall.encoded_len() > RUNS_BYTES_MAX / 4
    {
        // Drop the rules so that the run fits into a command. Filtered directions then block traffic.
        for list in firewall.inbound.iter_mut().chain(&mut firewall.outbound) {
            list.rules.clear();
        }
    }
    let source = desired.restore.iter_mut().flat_map(|restore| &mut restore.source);
    let saved = desired
        .snapshot
        .iter_mut()
        .chain(source)
        .flat_map(|snapshot| &mut snapshot.volumes);
    for volume in desired.volumes.iter_mut().chain(saved) {
        // Clear a pending resize, because the controllers that waited for it were lost.
        (volume.growth, volume.growth_failure) = (None, None);
    }
}

fn named(run: &VmRun) -> VmRef {
    VmRef {
        vm: run.vm.clone(),
        epoch: run.epoch,
        ..VmRef::default()
    }
}

/// Splits runs into commands of limited size.
fn split_runs(runs: Vec<VmRun>) -> Vec<Vec<VmRun>> {
    pieces(runs, RUNS_BYTES_MAX, Message::encoded_len)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Lineage, RaiseFeatureLevel};
    use drover_state::levels::INSTALLATIONS;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    #[test]
    fn host_of_another_cluster_registers_only_without_vms() {
        let mut state = cluster();
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: INSTALLATIONS }),
        );
        // The test's clock is 0, so the cluster has no lineage yet.
        assert_eq!(state.lineage(), Lineage::default());
        let of = |formed_ms, restores| Some(Lineage { formed_ms, restores });
        assert_eq!(
            check_registration(state.lineage(), of(7, 0), true)
                .unwrap_err()
                .code,
            Code::Denied
        );
        assert_eq!(check_registration(state.lineage(), of(7, 0), false), Ok(()));
        assert_eq!(check_registration(state.lineage(), of(0, 0), true), Ok(()));
        assert_eq!(check_registration(state.lineage(), None, true), Ok(()));
        // An agent without a lineage on an unknown host.
        assert!(check_has_vms(&state, "host9", true).is_err());
        assert_eq!(check_has_vms(&state, "host9", false), Ok(()));
        assert_eq!(check_has_vms(&state, "host1", true), Ok(()));
    }

    #[test]
    fn split_runs_limits_the_byte_size_of_each_batch() {
        let run = |name: &str| VmRun {
            vm: name.to_owned(),
            ..VmRun::default()
        };
        let large = "x".repeat(RUNS_BYTES_MAX - 100);
        let runs = vec![run("a"), run(&large), run("b"), run("c"), run(&large)];
        let sizes: Vec<usize> = split_runs(runs).iter().map(Vec::len).collect();
        assert_eq!(sizes, [4, 1]);
        assert_eq!(split_runs(Vec::new()).len(), 0);
    }
}
