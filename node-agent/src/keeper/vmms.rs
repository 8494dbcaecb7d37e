//! The keeper's task for each VMM: it reads the VMM, extends its lease, and records the end of its run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_pki::Link;
use drover_proto::Code;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{VmmInfo, WatchInfoRequest};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::exits::{Markers, VmmExits, exited_run, is_final, record_in_time};
use super::tasks::Shared;
use crate::util::clock::boottime_ns;
use crate::vmm::handle::call_vmm;
use crate::vmm::id::VmmId;

/// Runs one task for each VMM.
pub(super) async fn follow_vmms(
    shared: Arc<Shared>,
    link_to: impl Fn(&Path) -> Link,
    exits: Arc<dyn VmmExits>,
) {
    let mut folders = shared.folders.subscribe();
    let mut tasks = JoinSet::new();
    let mut followed: BTreeMap<PathBuf, AbortHandle> = BTreeMap::new();
    loop {
        let wanted = folders.borrow_and_update().clone();
        followed.retain(|folder, task| {
            if !wanted.contains(folder) {
                task.abort();
            }
            wanted.contains(folder)
        });
        for folder in wanted {
            followed.entry(folder).or_insert_with_key(|folder| {
                tasks.spawn(follow_vmm(
                    shared.clone(),
                    folder.clone(),
                    link_to(folder),
                    exits.clone(),
                ))
            });
        }
        tokio::select! {
            biased;
            _ = folders.changed() => {}
            Some(ended) = tasks.join_next() => {
                if let Err(error) = ended && let Ok(panic) = error.try_into_panic() {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

async fn follow_vmm(shared: Arc<Shared>, folder: PathBuf, link: Link, exits: Arc<dyn VmmExits>) {
    let latest = watch::Sender::new(None);
    let mut answers = latest.subscribe();
    let mut exit = std::pin::pin!(async {
        // This cannot fail: the sender outlives the wait.
        let _ = answers.changed().await;
        exits.wait_for_exit(&folder).await;
    });
    let lingers = tokio::select! {
        biased;
        () = extend_until_final(&shared, &folder, link, &latest) => true,
        () = &mut exit => false,
    };
    let Some(last) = latest.send_replace(None) else {
        return;
    };
    let record = |markers| {
        let run = exited_run(&last, markers);
        shared
            .rules()
            .ended(&folder, run, last.without_lease, boottime_ns());
        shared.reschedule.notify_one();
    };
    record_in_time(Markers::read(&folder), &record).await;
    if lingers {
        // A person may still force a failed VM off.
        exit.await;
        let markers = Markers::read(&folder).await;
        if markers.forced_off {
            record(markers);
        }
    }
}

/// Whether a VMM names another run than its folder does. It must not speak for that run.
fn is_foreign(folder: &Path, info: &VmmInfo) -> bool {
    let id = || {
        VmmId::parse(
            folder.parent()?.file_name()?.to_str()?,
            folder.file_name()?.to_str()?,
        )
    };
    id().is_some_and(|id| id.vm != info.vm || id.epoch != info.epoch)
}

/// Polls the VMM and extends its lease, until it reports a final state. `latest` gets the answer to each poll.
async fn extend_until_final(
    shared: &Shared,
    folder: &Path,
    link: Link,
    latest: &watch::Sender<Option<VmmInfo>>,
) {
    let mut client = VmmClient::new(link);
    let mut extend_now = shared.extend_now.subscribe();
    loop {
        // This sequence number never matches, so the VMM answers at once.
        let request = WatchInfoRequest {
            seen_seq: u64::MAX,
            wait_ms: 0,
        };
        let extension = match call_vmm(client.watch_info(request)).await {
            Ok(info) if is_foreign(folder, &info) => None,
            Ok(info) => {
                let extension = shared.rules().read(folder, &info, boottime_ns());
                let has_ended = is_final(&info);
                latest.send_replace(Some(info));
                if has_ended {
                    return;
                }
                extension
            }
            // The VMM hangs; keep its last reading.
            Err(fault) if fault.code == Code::HostUnreachable => None,
            Err(_) => {
                shared.rules().gone(folder);
                None
            }
        };
        if let Some(extension) = extension {
            match call_vmm(client.grant(extension)).await {
                Ok(info) if is_foreign(folder, &info) => {}
                Ok(info) => shared.rules().extended(folder, &info, boottime_ns()),
                Err(fault) => tracing::warn!(vmm = %folder.display(), "cannot extend its lease: {fault}"),
            }
        }
        shared.reschedule.notify_one();
        let pause = shared.rules().poll_interval(folder, boottime_ns());
        let _ = timeout(pause, extend_now.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vmm_speaks_only_for_the_run_of_its_folder() {
        for (vm, epoch, expected) in [("vm1", 2, false), ("vm2", 2, true), ("vm1", 3, true)] {
            let info = VmmInfo {
                vm: vm.to_owned(),
                epoch,
                ..VmmInfo::default()
            };
            assert_eq!(is_foreign(Path::new("data/vms/vm1/e2-m1"), &info), expected);
        }
    }
}
