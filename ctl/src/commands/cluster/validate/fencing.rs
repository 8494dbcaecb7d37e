//! Checks both guards against a second writer while the probe writes to its volume.
//!
//! The controllers must refuse the volume to another VM. The storage must refuse its lock to the agent of each host that
//! has the pool; this fails on a file system whose locks stay on one host.

use drover_proto::{Code, FENCING_CHECK, rpc, v1};
use drover_views::{CheckResult, ClusterPoolView, HostCheckView};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::hosts::{name_of, with_remedy};
use super::objects::{self, Disk, SECOND_VM};
use super::probe::Probe;
use super::report::{Finding, Outcome, fault};
use super::{Run, ceph_fencing};
use crate::commands::host::check::{CONCURRENT_MAX, inspect};
use crate::failure::Result;

/// An agent reports nothing if its storage answers slowly, so it is asked again.
const ATTEMPTS_MAX: usize = 3;

pub async fn check(
    run: &Run,
    probe: &Probe<'_>,
    pool: &ClusterPoolView,
    hosts: &[&v1::Host],
) -> Result<Finding> {
    check_controllers_refuse(run).await?;
    if pool.kind.as_deref() == Some("ceph") {
        return ceph_fencing::check(run, &pool.name, hosts).await;
    }
    let up = hosts.iter().filter(|host| host.is_reachable());
    let names: Vec<&str> = up.map(|host| name_of(host)).collect();
    let attempts = stream::iter(&names).map(|host| try_lock(run, host, &pool.name));
    let attempts: Vec<_> = attempts.buffered(CONCURRENT_MAX).try_collect().await?;
    // A free lock proves nothing unless the guest still runs.
    probe.await_report().await?;
    Ok(judge(probe.host, &names, &attempts))
}

async fn check_controllers_refuse(run: &Run) -> Result<()> {
    let request = v1::CreateVmRequest {
        spec: Some(objects::vm(run, SECOND_VM, Disk::With)),
        ..v1::CreateVmRequest::default()
    };
    match run.session.client.ask::<rpc::CreateVm>(request).await {
        Err(failure) if failure.code == Code::VolumeInUse.as_str() => Ok(()),
        Err(failure) => Err(failure),
        Ok(_) => Err(fault("the controllers gave the volume to a second VM")),
    }
}

/// The result of the host's attempt; `None` if it made none.
async fn try_lock(run: &Run, host: &str, pool: &str) -> Result<Option<HostCheckView>> {
    let prefix = format!("{pool}: ");
    for _ in 0..ATTEMPTS_MAX {
        let mut checks = inspect(&run.session.client, host).await?.checks.into_iter();
        let found = checks.find(|check| check.check == FENCING_CHECK && check.message.starts_with(&prefix));
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// `attempts` has an entry for each of `hosts`.
fn judge(writer: &str, hosts: &[&str], attempts: &[Option<HostCheckView>]) -> Finding {
    let (mut failures, mut untried) = (Vec::new(), Vec::new());
    for (&host, attempt) in hosts.iter().zip(attempts) {
        match attempt {
            Some(check) if check.result == CheckResult::Ok => {}
            Some(check) => failures.push(format!(
                "{host} is not fenced while {writer} writes: {}",
                with_remedy(check)
            )),
            None => untried.push(host),
        }
    }
    if !failures.is_empty() {
        return Finding::failed(failures.join("\n"));
    }
    if untried.is_empty() {
        return Finding::passed(
            "the controllers refuse a second VM, and the storage a second lock from any host",
        );
    }
    let message = format!(
        "the lock was not tried from {}: the volume is not visible there, or the agent is too old",
        untried.join(", ")
    );
    Finding::new(Outcome::Warning, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_passes_only_if_each_host_was_refused() {
        let attempt = |result| HostCheckView {
            check: FENCING_CHECK.to_owned(),
            result,
            message: String::new(),
            remedy: None,
        };
        for (second, outcome) in [
            (Some(CheckResult::Ok), Outcome::Passed),
            (Some(CheckResult::Warning), Outcome::Failed),
            (Some(CheckResult::Failed), Outcome::Failed),
            (None, Outcome::Warning),
        ] {
            let attempts = [Some(attempt(CheckResult::Ok)), second.map(attempt)];
            assert_eq!(judge("a", &["a", "b"], &attempts).result, outcome);
        }
    }
}
