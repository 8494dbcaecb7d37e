//! Tests the watchdog during a start, and while heartbeats fail and the keeper extends leases. Tokio's clock is paused; the lease
//! clock is not.

use std::io;
use std::path::Path;
use std::sync::Arc;

use drover_pki::Link;
use drover_proto::ApiError;
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::nbd::Export;
use drover_proto::v1::{HostSpec, LookAtExportResponse, Migration, RestartPolicy, VmSpec, VmmInfo};
use drover_vmm_config::Config as VmmConfig;
use tokio::time::{Instant, timeout};

use super::*;
use crate::tests_support::idle_agent;
use crate::vmm::id::VmmId;
use crate::vmm::processes::{Descriptors, Exit, Installed, Processes};

const HOUR_NS: u64 = 3_600_000_000_000;
/// A duration longer than all watchdog timeouts.
const LONG: Duration = Duration::from_secs(2 * KILL_EXCUSED_S as u64);

/// A `Processes` stub whose VMM can be killed, and has one thread in the given state.
struct Killable(char);

#[tonic::async_trait]
impl Processes for Killable {
    async fn kill(&self, _: &VmmHandle) -> io::Result<u32> {
        Ok(1)
    }
    async fn has_thread_in(&self, _: &VmmHandle, states: &'static [char]) -> bool {
        states.contains(&self.0)
    }
    async fn describe(&self, _: &mut HostSpec, _: Instant) {}
    async fn wait_for_change(&self, _: &HostSpec) {}
    async fn installed(&self) -> Result<Installed, ApiError> {
        std::future::pending().await
    }
    async fn probe_export(&self, _: &Export) -> Result<LookAtExportResponse, ApiError> {
        std::future::pending().await
    }
    fn start(&self, _: &VmmHandle, _: &VmmConfig) -> Result<(), ApiError> {
        Ok(())
    }
    fn adopt(&self, _: &VmmHandle) -> Option<Exit> {
        None
    }
    async fn wait_for_exit(&self, _: &VmmHandle) -> Exit {
        std::future::pending().await
    }
    fn link(&self, _: &Path, _: Option<&DedicatedConnection>) -> Link {
        unreachable!("the watchdog calls no VMM")
    }
    async fn pass(&self, _: &Path, _: Descriptors<'_>) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Gives the agent a highly available VM whose VMM does not answer and whose grants have ended, and pauses the clock.
fn silent_vmm(context: &mut Context) -> Arc<VmmHandle> {
    let folder = context.config.data_dir.join("vm1");
    let link = context.processes.link(&folder, None);
    let vmm = VmmHandle::with_confirmation(VmmId::start("vm1", 1), folder, link, true);
    vmm.liveness.send_replace(Liveness::Awaited { lease_end_ns: 0 });
    context.processes = Arc::new(Killable(SLEEPING));
    let mut spec = VmSpec::default();
    spec.set_restart(RestartPolicy::OnFailure);
    context.desired.lock().unwrap().vms.push(VmDesired {
        vm: "vm1".into(),
        epoch: 1,
        role: VmRole::Run.into(),
        spec: Some(spec),
        ..VmDesired::default()
    });
    tokio::time::pause();
    vmm
}

fn extend(context: &Context) {
    context
        .keeper
        .known
        .send_modify(|known| known.deadline_ns = boottime_ns() + HOUR_NS);
}

/// Whether the VMM is killed if the agent learns of a lease extension `extended_after_s` seconds into the hang.
async fn is_killed(extended_after_s: u32) -> bool {
    let (mut context, _files) = idle_agent().await;
    let (vmm, watchdog) = (silent_vmm(&mut context), Watchdog::default());
    let keeper = async {
        sleep(STEP * extended_after_s).await;
        extend(&context);
    };
    let _ = tokio::join!(keeper, timeout(LONG, watchdog.run(&context, &vmm)));
    assert_eq!(*watchdog.hangs.borrow(), Some(true));
    watchdog.has_killed.load(Ordering::SeqCst)
}

#[tokio::test]
async fn silent_vmm_is_not_killed_while_its_lease_may_be_extended() {
    assert!(!is_killed(REPORT_S / 2).await);
}

#[tokio::test]
async fn silent_vmm_without_a_lease_is_reported_but_not_killed() {
    let (mut context, _files) = idle_agent().await;
    let (vmm, watchdog) = (silent_vmm(&mut context), Watchdog::default());
    vmm.info.send_replace(Some(VmmInfo {
        without_lease: true,
        ..VmmInfo::default()
    }));
    let _ = timeout(LONG, watchdog.run(&context, &vmm)).await;
    assert_eq!(*watchdog.hangs.borrow(), Some(true));
    assert!(!watchdog.has_killed.load(Ordering::SeqCst));
}

#[tokio::test]
async fn hung_vmm_is_killed_despite_later_lease_extensions() {
    assert!(is_killed(2 * REPORT_S).await);
}

#[tokio::test]
async fn watchdog_tolerates_a_post_copy_stall_while_the_lease_is_extended() {
    let (mut context, _files) = idle_agent().await;
    let vmm = silent_vmm(&mut context);
    context.desired.lock().unwrap().vms[0].migration = Some(Migration {
        phase: MigrationPhase::PostCopy.into(),
        ..Migration::default()
    });
    assert!(!matches!(next_step(&context, &vmm).await, Step::Excused));
    extend(&context);
    // The step is `Excused`, or `Disturbed` if the test process was stalled.
    assert!(!matches!(next_step(&context, &vmm).await, Step::Silent));
}

#[tokio::test]
async fn new_vmm_that_never_answers_is_killed_unless_it_computes_or_may_wait_for_a_disk() {
    let (mut context, _files) = idle_agent().await;
    let vmm = silent_vmm(&mut context);
    vmm.liveness.send_replace(Liveness::Starting);
    for (state, has_export, hangs) in [
        (SLEEPING, false, true),
        (SLEEPING, true, false),
        ('T', true, true),
        (RUNNABLE, false, false),
        (UNINTERRUPTIBLE, false, false),
    ] {
        context.processes = Arc::new(Killable(state));
        context.desired.lock().unwrap().vms[0].volumes = Vec::from_iter(has_export.then(Volume::default));
        let watchdog = Watchdog::default();
        let _ = timeout(LONG, watchdog.run(&context, &vmm)).await;
        let found = (
            *watchdog.hangs.borrow(),
            watchdog.has_killed.load(Ordering::SeqCst),
        );
        assert_eq!(found, (hangs.then_some(true), hangs), "{state} {has_export}");
    }
}
