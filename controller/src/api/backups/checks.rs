//! Tests a backup store from the leader or from a host. Only administrators of the whole cluster see the results.

use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    CheckBackupStoreRequest, Host, HostCheck, HostChecks, HostState, ProbeBackupStoreRequest, Reason,
    StoreFinding, StoredBackupStore, WorkerCheckStore,
};
use drover_proto::{ApiError, Code};
use drover_state::backups::repository_access;
use tokio::time::{timeout, timeout_at};

use super::stores::{
    STORE_TIME, code_of, deadline, key_check, name_of, overloaded, printable, prompt_access,
};
use crate::api::Shared;
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::not_found;
use crate::api::guests::console::{VmLocation, agent, agent_answer};

/// Stands for the leading controller, in place of a host's name.
const LEADER: &str = "leader";
/// Maximum number of findings accepted from an agent.
const FINDINGS_MAX: usize = 32;

fn trial(stored: &StoredBackupStore, machine: &str, create: bool) -> WorkerCheckStore {
    let folder = machine.replace(
        |character: char| !character.is_ascii_alphanumeric() && character != '-',
        "_",
    );
    WorkerCheckStore {
        key_check: Some(key_check(stored)),
        trial: Some(repository_access(stored, format!("checks/{folder}"))),
        create,
    }
}

async fn test_from_leader(
    api: &Shared,
    stored: &StoredBackupStore,
    create: bool,
) -> Result<Vec<StoreFinding>, ApiError> {
    let (stores, until) = (&api.stores, deadline());
    let _turn = timeout_at(until, stores.trial.lock())
        .await
        .map_err(|_| overloaded())?;
    let work = Work::CheckStore(trial(stored, LEADER, create));
    Ok(stores.ask(stored, work, until).await?.findings)
}

async fn test_from_host(
    call: &Call,
    stored: &StoredBackupStore,
    host: &Host,
) -> Result<Vec<StoreFinding>, ApiError> {
    let location = VmLocation::of_host(host);
    let name = &location.host;
    if host.state() != HostState::Up {
        return Err(ApiError::new(
            Code::HostDown,
            format!("{name} is down; repeat the check when it is back"),
        ));
    }
    let request = ProbeBackupStoreRequest {
        store: Some(prompt_access(stored)),
        check: Some(trial(stored, &format!("host-{name}"), false)),
    };
    let answer = timeout(STORE_TIME, agent(call, &location)?.probe_backup_store(request)).await;
    Ok(agent_answer(&location, answer)?.into_inner().findings)
}

/// Tests new settings of a store, and returns the warnings. Fails if the store is unusable with these settings.
pub(super) async fn test_settings(
    api: &Shared,
    stored: &StoredBackupStore,
    create: bool,
) -> Result<Vec<Reason>, ApiError> {
    let mut warnings = Vec::new();
    for finding in test_from_leader(api, stored, create).await? {
        let Some(why) = finding.problem else { continue };
        let message = printable(&why.message);
        if finding.is_fatal {
            let message = format!("backup store {} has failed its test: {message}", name_of(stored));
            return Err(ApiError::new(code_of(&why), message));
        }
        warnings.push(ApiError::new(code_of(&why), message).into());
    }
    Ok(warnings)
}

fn host_check(finding: StoreFinding) -> HostCheck {
    let check = printable(&finding.check);
    match finding.problem.map(|why| printable(&why.message)) {
        None => HostCheck::ok(&check, "works"),
        Some(message) if finding.is_fatal => HostCheck::failed(&check, message, ""),
        Some(message) => HostCheck::warning(&check, message, ""),
    }
}

pub(crate) async fn check(call: Call, request: CheckBackupStoreRequest) -> Result<HostChecks, ApiError> {
    call.linearize().await?;
    let consensus = &call.api.consensus;
    let stored = consensus.read(|state| state.backup_store("name", &request.name).cloned())?;
    let (machine, findings) = match request.host.as_str() {
        "" => (LEADER, test_from_leader(&call.api, &stored, false).await),
        name => {
            let unknown = || {
                not_found(
                    Code::HostNotFound,
                    "host",
                    name,
                    "no host of this name is registered",
                )
            };
            let host = consensus
                .read(|state| state.host(name).cloned())
                .ok_or_else(unknown)?;
            (name, test_from_host(&call, &stored, &host).await)
        }
    };
    let checks = match findings {
        Ok(findings) => findings.into_iter().take(FINDINGS_MAX).map(host_check).collect(),
        Err(fault) => vec![HostCheck::failed("open", printable(&fault.message), "")],
    };
    Ok(HostChecks {
        host: machine.to_owned(),
        checks,
    })
}
