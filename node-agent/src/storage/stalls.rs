//! Waits for a Ceph that does not answer. A call that has timed out fails with `pool_stalled`, and can be repeated.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::PoolStatus;
use drover_proto::{ApiError, Code};
use tokio::time::sleep;

use super::volumes::not_desired;
use crate::vmm::handle::VmmHandle;

/// The value of `PoolStatus.kind` for Ceph pools.
pub(super) const CEPH_KIND: &str = "ceph";
/// Pause between two attempts. It is short, because each attempt waits for Ceph itself, and a failover may depend on it.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the host offers the pool.
pub(crate) fn is_offered(pool: &PoolStatus) -> bool {
    pool.stalled || pool.problem.is_empty()
}

/// Whether `pool` is a Ceph pool.
pub(crate) fn is_ceph(statuses: &[PoolStatus], pool: &str) -> bool {
    statuses
        .iter()
        .any(|status| status.name == pool && status.kind == CEPH_KIND)
}

/// Whether one of `pools` waits for Ceph.
pub(crate) fn is_stalled(statuses: &[PoolStatus], pools: &[&str]) -> bool {
    statuses
        .iter()
        .any(|status| status.stalled && pools.contains(&status.name.as_str()))
}

/// The error for work in `pools`, if one of them is a Ceph pool that this host has lost.
pub(crate) fn loss(statuses: &[PoolStatus], pools: &[&str]) -> Option<ApiError> {
    let mut used = statuses
        .iter()
        .filter(|status| pools.contains(&status.name.as_str()));
    let lost = used.find(|status| status.kind == CEPH_KIND && !is_offered(status))?;
    let message = format!(
        "its host has lost pool {}; see `ctl host show`, and try again",
        lost.name
    );
    Some(ApiError::new(Code::PoolLost, message))
}

/// Whether work that only this host can do is repeated after `fault`. Once the host has lost `pool`, the work must fail, or it
/// would keep its VM from leaving.
pub(crate) fn may_wait(fault: &ApiError, statuses: &[PoolStatus], pool: &str) -> bool {
    fault.code == Code::PoolStalled
        && statuses
            .iter()
            .any(|status| status.name == pool && is_offered(status))
}

/// Repeats `attempt` while it fails with `pool_stalled`, and marks the VMM as stalled meanwhile. Fails with `vm_stopped` once
/// the start is cancelled.
pub(crate) async fn wait_out<T, F>(vmm: &VmmHandle, attempt: impl Fn() -> F) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    let outcome = loop {
        match attempt().await {
            Err(fault) if fault.code == Code::PoolStalled => tracing::info!("a start waits: {fault}"),
            ended => break ended,
        }
        vmm.stalled.store(true, Ordering::SeqCst);
        sleep(RETRY_INTERVAL).await;
        if vmm.cancelled.load(Ordering::SeqCst) {
            break Err(not_desired());
        }
    };
    vmm.stalled.store(false, Ordering::SeqCst);
    outcome
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::future::ready;
    use std::path::PathBuf;
    use std::sync::Arc;

    use drover_proto::v1::VmRef;

    use super::*;
    use crate::tests_support::idle_agent;
    use crate::vmm::id::VmmId;
    use crate::vmm::processes::linux::link_to;

    /// A VMM that is about to boot epoch 7 of `vm1`.
    fn starting_vmm() -> Arc<VmmHandle> {
        let folder = PathBuf::from("unused");
        let link = link_to(&folder, None);
        VmmHandle::with_confirmation(VmmId::start("vm1", 7), folder, link, true)
    }

    /// The outcome if the first 100 attempts fail with `code`.
    async fn outcome(code: Code, is_cancelled: bool) -> Result<(), Code> {
        let (attempts, vmm) = (Cell::new(0), starting_vmm());
        vmm.cancelled.store(is_cancelled, Ordering::SeqCst);
        let attempt = || {
            attempts.set(attempts.get() + 1);
            ready(
                (attempts.get() > 100)
                    .then_some(())
                    .ok_or_else(|| ApiError::new(code, "failed")),
            )
        };
        wait_out(&vmm, attempt).await.map_err(|fault| fault.code)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stall_is_retried_and_only_until_the_start_is_cancelled() {
        assert_eq!(outcome(Code::PoolStalled, false).await, Ok(()));
        assert_eq!(outcome(Code::PoolStalled, true).await, Err(Code::VmStopped));
        assert_eq!(outcome(Code::DiskUnusable, false).await, Err(Code::DiskUnusable));
    }

    #[tokio::test]
    async fn a_start_is_reported_only_while_it_waits_for_ceph() {
        let (context, _files) = idle_agent().await;
        let vmm = starting_vmm();
        context.lock_vmms().insert(vmm.id.clone(), vmm.clone());
        let reports = RefCell::new(Vec::new());
        let attempt = || {
            reports.borrow_mut().push(context.stalled_starts());
            ready(match reports.borrow().len() {
                1 => Err(ApiError::new(Code::PoolStalled, "failed")),
                _ => Ok(()),
            })
        };
        wait_out(&vmm, attempt).await.unwrap();
        let start = VmRef {
            vm: "vm1".into(),
            epoch: 7,
            ..VmRef::default()
        };
        assert_eq!(reports.into_inner(), [Vec::new(), vec![start]]);
        assert!(context.stalled_starts().is_empty());
    }

    #[test]
    fn only_the_ceph_pools_of_a_job_stall_or_end_it() {
        for (name, kind, stalled, expected) in [
            ("second", CEPH_KIND, true, (true, None)),
            ("second", CEPH_KIND, false, (false, Some(Code::PoolLost))),
            ("second", "", false, (false, None)),
            ("other", CEPH_KIND, true, (false, None)),
            ("other", CEPH_KIND, false, (false, None)),
        ] {
            let statuses = [PoolStatus {
                name: name.to_owned(),
                kind: kind.to_owned(),
                problem: "silent".to_owned(),
                stalled,
                ..PoolStatus::default()
            }];
            let pools = ["first", "second"];
            let code = loss(&statuses, &pools).map(|fault| fault.code);
            assert_eq!((is_stalled(&statuses, &pools), code), expected, "{statuses:?}");
        }
    }

    #[test]
    fn work_does_not_wait_for_a_pool_that_the_host_has_lost() {
        let fault = ApiError::new(Code::PoolStalled, "failed");
        for stalled in [true, false] {
            let status = PoolStatus {
                name: "ceph1".to_owned(),
                problem: "silent".to_owned(),
                stalled,
                ..PoolStatus::default()
            };
            assert_eq!(may_wait(&fault, &[status], "ceph1"), stalled);
        }
    }
}
