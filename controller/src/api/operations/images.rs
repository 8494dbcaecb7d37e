//! Deletes images that operations imported and no longer need. A new leader retries any deletion whose result is not in
//! the log.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{DeleteImageRequest, Reason, ReportImageRemoval};
use drover_proto::{ApiError, Code};
use drover_state::{Operation, State, Topic};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::api::Api;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a deletion waits for an upload's result, which never arrives if the upload's controller has died. Longer
/// than the upload's timeout for an idle client.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(35);

impl Api {
    /// Deletes operations' unneeded images while leading. Returns only when consensus has stopped.
    pub(crate) async fn remove_images_of_operations(self) {
        let consensus = &self.shared.consensus;
        let mut leadership = consensus.leadership();
        while leadership.wait_for(Option::is_some).await.is_ok() {
            let change = consensus.next_change([Topic::Operations]);
            let removals = consensus
                .read(State::images_to_remove)
                .into_iter()
                .map(|(operation, name)| self.remove_image_of(operation, name));
            let outcomes = join_all(removals).await;
            if outcomes.iter().any(Result::is_err) {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                () = change.wait() => {}
                alive = leadership.changed() => if alive.is_err() { return },
            }
        }
    }

    /// Deletes one image of an operation. An error means that the deletion must be retried.
    async fn remove_image_of(&self, operation: String, name: String) -> Result<(), ApiError> {
        let is_uploading = !self.await_uploads(&operation, &name).await;
        // A deposed leader must not delete an image that has since got another owner.
        let consensus = &self.shared.consensus;
        consensus.linearize().await?;
        if !consensus
            .read(State::images_to_remove)
            .contains(&(operation.clone(), name.clone()))
        {
            return Ok(());
        }
        let request = self.own_caller().request(DeleteImageRequest {
            name: name.clone(),
            request_id: String::new(),
        });
        let asked = consensus.read(hosts_up);
        let deleted = self.delete_image(request).await;
        let failure: Option<Reason> = match deleted.map_err(|status| ApiError::from(&status)) {
            Ok(response) => response.into_inner().hosts.into_iter().find_map(|on| {
                let why = on.failure?;
                Some(ApiError::reported(&why.code, format!("{}: {}", on.host, why.message)).into())
            }),
            Err(fault) if fault.code == Code::ImageNotFound => None,
            Err(fault) if matches!(fault.code, Code::NoLeader | Code::Overloaded) => return Err(fault),
            Err(fault) => Some(fault.into()),
        };
        let unreported = consensus.read(|state| unreported_copy(state, &operation, &asked))?;
        let unfinished: Option<Reason> = is_uploading.then(|| {
            let message =
                "an upload of the image has no result; delete the image again if a host still stores it";
            ApiError::new(Code::DeadlineExceeded, message).into()
        });
        let report = ReportImageRemoval {
            operation,
            name,
            failure: failure.or(unreported).or(unfinished),
        };
        consensus
            .propose_as_leader(Kind::ReportImageRemoval(report))
            .await
    }

    /// Waits for the image's uploads, which would otherwise recreate it after the deletion. Returns false on timeout.
    async fn await_uploads(&self, operation: &str, name: &str) -> bool {
        let has_ended = |state: &State| !state.awaits_upload(operation, name);
        self.shared.consensus.wait_until(UPLOAD_TIMEOUT, has_ended).await
    }
}

fn hosts_up(state: &State) -> BTreeSet<String> {
    let up = state.hosts().filter(|host| host.is_reachable());
    up.filter_map(|host| Some(host.spec.as_ref()?.name.clone()))
        .collect()
}

/// Names a host that has gone down during the operation. It may have stored the image without reporting that.
///
/// # Errors
/// A host is up that was not `asked` to delete the image, so the deletion must be repeated.
fn unreported_copy(
    state: &State,
    operation: &str,
    asked: &BTreeSet<String>,
) -> Result<Option<Reason>, ApiError> {
    if let Some(host) = hosts_up(state).difference(asked).next() {
        return Err(ApiError::new(
            Code::HostUp,
            format!("{host} has returned meanwhile"),
        ));
    }
    let Some(Operation::Stored(stored)) = state.operation(operation) else {
        return Ok(None);
    };
    let mut down = state.hosts().filter(|host| !host.is_reachable());
    let lost = down.find(|host| host.changed_ms >= stored.created_ms);
    Ok(lost
        .and_then(|host| Some((host.spec.as_ref()?, host.absence())))
        .map(|(spec, absence)| {
            let message = format!(
                "{} is {absence} and may have a copy; delete the image again when it is up",
                spec.name
            );
            ApiError::new(Code::HostDown, message).into()
        }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests_support::cluster;

    #[test]
    fn deletion_is_retried_if_a_host_returns_meanwhile() {
        let state = cluster();
        let mut asked = hosts_up(&state);
        assert_eq!(unreported_copy(&state, "o1", &asked), Ok(None));
        asked.pop_first().unwrap();
        assert_eq!(
            unreported_copy(&state, "o1", &asked).unwrap_err().code,
            Code::HostUp
        );
    }
}
