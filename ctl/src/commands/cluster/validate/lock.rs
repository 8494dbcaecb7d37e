//! Allows one run at a time, and tells a run in progress from one that was killed.
//!
//! The lock is a stopped VM, because only one run can create a VM of that name. It belongs to the run whose image it
//! boots. A run that finds it sets a label on it, and a living owner removes the label:
//!
//! ```text
//! set the claim ─┬─ it is removed or replaced ──► refuse: another run is in progress
//!                └─ it stays for CLAIM_TIMEOUT ─► the owner is gone: delete its objects, then its lock
//! ```
//!
//! An owner that was only suspended finds its lock gone, and ends without removing the next run's objects.

use std::time::Duration;

use drover_proto::{Code, rpc, v1};

use super::objects::{self, Disk, LOCK_VM, VOLUME};
use super::{Run, cleanup};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::wait::{Deadline, POLL_INTERVAL};

/// Key of the label.
const CLAIM: &str = "claimed-by";
/// How often the owner looks for a claim.
const ANSWER_INTERVAL: Duration = Duration::from_millis(500);
/// How long the owner may take to remove a claim. It allows for two controllers that do not answer.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns when no other run has the lock.
pub async fn await_free(run: &Run, out: Output) -> Result<()> {
    for name in [objects::VM, objects::SECOND_VM, LOCK_VM] {
        let found = run.session.client.find_vm(name).await?;
        if found.is_some_and(|vm| !objects::is_temporary(vm.spec.as_ref())) {
            let message = format!("the validation needs the name of VM {name}; delete that VM first");
            return Err(CliError::new(Exit::Refused, Code::VmExists.as_str(), message));
        }
    }
    if find(run).await?.is_none() {
        return check_volume_name(run).await;
    }
    out.note("found an earlier validation; checking whether it still runs");
    let claim = format!("{CLAIM}={}", run.image);
    change_labels(run, vec![claim.clone()], Vec::new()).await?;
    let deadline = Deadline::after(CLAIM_TIMEOUT);
    while !deadline.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !find(run).await?.is_some_and(|lock| lock.labels.contains(&claim)) {
            return Err(in_progress());
        }
    }
    cleanup::remove_probe(run).await?;
    cleanup::remove_vm(run, LOCK_VM).await
}

/// The lock outlasts the probe's volume, so a volume of that name without a lock is a user's.
async fn check_volume_name(run: &Run) -> Result<()> {
    if cleanup::find_volume(run).await?.is_none() {
        return Ok(());
    }
    if find(run).await?.is_some() {
        return Err(in_progress());
    }
    let message = format!("the validation needs the name of volume {VOLUME}; delete that volume first");
    Err(CliError::new(Exit::Refused, Code::VolumeExists.as_str(), message))
}

pub async fn acquire(run: &Run) -> Result<()> {
    let request = v1::CreateVmRequest {
        spec: Some(objects::vm(run, LOCK_VM, Disk::Without)),
        ..v1::CreateVmRequest::default()
    };
    match run.session.client.ask::<rpc::CreateVm>(request).await {
        Err(failure) if failure.code == Code::VmExists.as_str() => Err(in_progress()),
        created => created.map(drop),
    }
}

/// Removes the objects and the lock, and returns the first error. Without the lock only this run's image is removed.
pub async fn release(run: &Run) -> Result<()> {
    if !is_held(run).await? {
        return cleanup::remove_image(run, &run.image).await;
    }
    // Lets a request take effect that was on its way when Ctrl-C was pressed.
    commit_nothing(run).await?;
    // The next run may import its image as soon as the lock is gone.
    let images = cleanup::temporary_images(run).await?;
    // After a failure the lock stays, which tells the next run that the remaining objects are not a user's.
    holding(run, cleanup::remove_probe(run)).await?;
    let mut removed = cleanup::remove_vm(run, LOCK_VM).await;
    for name in images {
        removed = removed.and(cleanup::remove_image(run, &name).await);
    }
    removed
}

async fn is_held(run: &Run) -> Result<bool> {
    Ok(find(run).await?.is_some_and(|lock| lock.kernel == run.image))
}

/// Runs `work` and answers claims meanwhile. Fails if the lock is lost.
pub async fn holding<T>(run: &Run, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        ended = work => ended,
        () = answer_claims(run) => Err(busy("the validation has lost its lock to another run")),
    }
}

/// Commits an entry that changes nothing: it stops the lock's VM, which is stopped. Only for the lock's owner.
pub async fn commit_nothing(run: &Run) -> Result<()> {
    let request = v1::StopVmRequest {
        request_id: String::new(),
        name: LOCK_VM.to_owned(),
    };
    run.session.client.ask::<rpc::StopVm>(request).await.map(drop)
}

/// Returns when the lock is lost. A call that fails is repeated in the next round.
async fn answer_claims(run: &Run) {
    loop {
        match find(run).await {
            Ok(Some(lock)) if lock.kernel == run.image => {
                if lock.labels.iter().any(|label| label.starts_with(CLAIM)) {
                    let _ = change_labels(run, Vec::new(), vec![CLAIM.to_owned()]).await;
                }
            }
            Ok(_) => return,
            Err(_) => {}
        }
        tokio::time::sleep(ANSWER_INTERVAL).await;
    }
}

async fn find(run: &Run) -> Result<Option<v1::VmSpec>> {
    Ok(run.session.client.find_vm(LOCK_VM).await?.and_then(|vm| vm.spec))
}

async fn change_labels(run: &Run, set_labels: Vec<String>, remove_labels: Vec<String>) -> Result<()> {
    let request = v1::ChangeVmRequest {
        vm: LOCK_VM.to_owned(),
        set_labels,
        remove_labels,
        ..v1::ChangeVmRequest::default()
    };
    run.session.client.ask::<rpc::ChangeVm>(request).await.map(drop)
}

fn in_progress() -> CliError {
    busy("another validation is in progress; try again when it has ended")
}

fn busy(message: &str) -> CliError {
    CliError::new(Exit::Refused, "validation_active", message)
}
