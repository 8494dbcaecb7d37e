//! The leader's worker. It lists the stores, finds no fault in them, and discards the backups of the cluster's state.

use std::pin::Pin;

use drover_controller::backup_workers::BackupWorkers;
use drover_proto::ApiError;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{WorkerRequest, WorkerResult};

use super::store;

/// The workers of a controller.
pub struct Workers;

impl BackupWorkers for Workers {
    fn run(
        &self,
        request: WorkerRequest,
        _: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = Result<WorkerResult, ApiError>> + Send + '_>> {
        Box::pin(async move {
            // The answer may be outdated when it arrives.
            let result = answer(&request);
            store::request(200).await.map(|()| result)
        })
    }
}

fn answer(request: &WorkerRequest) -> WorkerResult {
    let mut result = WorkerResult::default();
    let key = |repository| store::key(request.store.as_ref(), repository);
    match &request.work {
        Some(Work::OpenStore(_)) => {
            let own = store::all()
                .into_iter()
                .filter(|backup| backup.store == key(None).0);
            result.uuids = own.map(|backup| backup.uuid).collect();
            result.uuids.dedup();
        }
        Some(Work::List(list)) => {
            for access in &list.repositories {
                let mut found = store::with(&key(Some(access)), |repository| repository.backups.clone());
                found.retain(|saved| ["", "latest", &saved.backup.id].contains(&list.with_vm.as_str()));
                if list.newest_only || !list.with_vm.is_empty() {
                    found.truncate(1);
                    result.vm = found.first().map(|saved| saved.vm.clone());
                }
                result.backups.extend(found.into_iter().map(|saved| saved.backup));
            }
        }
        _ => {}
    }
    result
}
