//! Image import and deletion. Any controller forwards an import to all hosts that are up; the leader deletes images.
//!
//! ```text
//!            ┌─ queue ─► agent of host1 ─► file
//! client ─►──┼─ queue ─► agent of host2 ─► file      the slowest host sets the pace;
//!            └─ queue ─► agent of host3 ─► file      one that stalls or fails is left behind
//! ```
//!
//! Each agent gets its own connection, as for connections to guests. The log gets only a record for the audit: hosts
//! report their images, and repeating an import completes it on the hosts where it failed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use drover_proto::codes::CODE_KEY;
use drover_proto::download::KEEP_ALIVE_INTERVAL;
use drover_proto::rpc::{self, Rpc};
use drover_proto::text::with_space_figures;
use drover_proto::v1::command::Kind;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    DeleteImageRequest, DeleteImageResponse, Host, Image, ImageOnHost, ImportImageRequest,
    ImportImageResponse, ListHostsRequest, NoteImportRequest, NoteImportResponse, Reason, RecordImage,
    RemoveImageRequest, VmSpec, Volume,
};
use drover_proto::{ApiError, Code};
use drover_state::{
    State, check_image_name, check_image_unused, image_on, image_problem, is_compressed, is_disk_kind,
};
use futures_util::future::join_all;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use crate::api::auth::caller::{Caller, Service};
use crate::api::calls::actions::{Asked, Outcome, to_the_end};
use crate::api::calls::channels::Channels;
use crate::api::calls::levels;
use crate::api::calls::on_leader::Call;
use crate::api::calls::requests::Answer;
use crate::api::guests::console::{VmLocation, agent, agent_answer};
use crate::api::{Api, Shared};
use crate::request_id;

/// Maximum number of concurrent imports per controller. Further imports wait.
const IMPORTS_MAX: usize = 4;
static IMPORTS: Semaphore = Semaphore::const_new(IMPORTS_MAX);
/// Maximum data size of one message, in bytes. Matches the size that `ctl` sends.
const PIECE_BYTES_MAX: usize = 128 << 10;
/// Maximum number of queued messages per host.
const QUEUED_MAX: usize = 8;
/// Timeout for the client's next message.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an agent may take to accept a piece, or to finish. Megabytes may be queued for it, on a link that all hosts share.
/// A dead agent's connection fails much earlier, and an agent reports storage that hangs.
const AGENT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an agent may take to remove a file.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a deletion waits for the hosts' reports, on which the next import relies.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a deletion may take.
pub(crate) const DELETE_TIMEOUT: Duration = REMOVE_TIMEOUT.saturating_add(REPORT_TIMEOUT);
/// How long a new volume waits for its image's digest. `ctl` waits a little longer for the answer.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(3);

/// An agent that gets an image.
struct Receiver {
    location: VmLocation,
    /// `None` after the host has failed or finished.
    queue: Option<mpsc::Sender<ImportImageRequest>>,
    task: AbortHandle,
}

type Outcomes = BTreeMap<String, Result<bool, ApiError>>;

/// The messages of an import, from gRPC or from the REST interface.
pub(crate) trait Pieces:
    Stream<Item = Result<ImportImageRequest, Status>> + Send + Unpin + 'static
{
}

impl<S> Pieces for S where S: Stream<Item = Result<ImportImageRequest, Status>> + Send + Unpin + 'static {}

impl Api {
    /// Bytes of data in one message of an import.
    pub(crate) const IMAGE_PIECE_BYTES_MAX: usize = PIECE_BYTES_MAX;
}

/// Forwards the image to the hosts and returns the result for each host.
pub(crate) async fn import(api: &Api, request: Request<impl Pieces>) -> Answer<ImportImageResponse> {
    let caller = Caller::from_request(&request, &api.shared.cluster, Service::Controller)?;
    let (metadata, extensions, mut requests) = request.into_parts();
    let first = next_piece(&mut requests).await?;
    api.shared.admit::<rpc::ImportImage>(&caller, &first)?;
    levels::check_stream(&api.shared.consensus, &first).await?;
    check_image_name("name", &first.name)?;
    let permit = IMPORTS.acquire().await;
    let permit = permit.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    // Get the hosts from the leader, which rejects revoked tokens that this controller may still consider valid.
    let asked = Request::from_parts(metadata, extensions, ListHostsRequest::default());
    let hosts = api.list_hosts(asked).await?.into_inner().hosts;
    announce_import(api, &caller, &first.name).await?;
    let requests = while_open(api, &caller, requests);
    tracing::info!(
        caller = caller.audit_name(),
        image = first.name,
        "importing an image"
    );
    let api = api.clone();
    let imported = to_the_end(async move {
        let _permit = permit;
        let name = first.name.clone();
        let imported = pass_on(&api, &hosts, first, requests).await;
        let note = caller.request(NoteImportRequest {
            // Use a new ID, because a caller can reuse the request ID that appears in the logs.
            request_id: api.new_request_id(),
            name,
            error: imported.as_ref().err().cloned().map(Into::into),
            hosts: imported
                .as_ref()
                .map(|done| done.hosts.clone())
                .unwrap_or_default(),
            begins: false,
        });
        if let Err(status) = record_import(&api, note).await {
            tracing::error!(
                error = status.message(),
                "the import of an image is missing in the audit log"
            );
        }
        imported
    });
    Ok(Response::new(imported.await?))
}

/// Records the image `name` in the caller's operation, if any. Call this before a host stores any image data.
pub(super) async fn announce_import(api: &Api, caller: &Caller, name: &str) -> Result<(), ApiError> {
    if caller.operation.is_none() {
        return Ok(());
    }
    let caller = Caller {
        if_match: None,
        ..caller.clone()
    };
    let note = caller.request(NoteImportRequest {
        name: name.to_owned(),
        begins: true,
        ..NoteImportRequest::default()
    });
    let recorded = record_import(api, note).await;
    recorded.map(drop).map_err(|status| ApiError::from(&status))
}

/// Fails the import as soon as the caller's operation has ended. Its clean-up would miss a file that arrives later.
fn while_open<P: Pieces>(api: &Api, caller: &Caller, pieces: P) -> impl Pieces + use<P> {
    let (shared, user, operation) = (api.shared.clone(), caller.audit_name(), caller.operation.clone());
    pieces.map(move |piece| {
        let Some(id) = &operation else { return piece };
        match shared
            .consensus
            .read(|state| state.check_operation_open(id, &user))
        {
            // Ignore other errors, which only mean that this controller has not applied the operation's start yet.
            Err(fault) if fault.code == Code::OperationEnded => Err(Status::from(fault)),
            _ => piece,
        }
    })
}

/// Records an import that another controller has passed on.
pub(crate) async fn note_import(
    api: &Api,
    request: Request<NoteImportRequest>,
) -> Answer<NoteImportResponse> {
    let caller = Caller::from_request(&request, &api.shared.cluster, Service::Controller)?;
    // The forwarding controller has admitted the import. It is recorded even if the token was revoked since.
    if !caller.forwarded {
        api.shared.admit::<rpc::NoteImport>(&caller, request.get_ref())?;
    }
    record_import(api, request).await
}

async fn record_import(api: &Api, request: Request<NoteImportRequest>) -> Answer<NoteImportResponse> {
    let record = |call: Call, note: NoteImportRequest| async move {
        if note.begins {
            let record = Kind::RecordImage(RecordImage { name: note.name });
            return call.propose("", record).await.map(|_| NoteImportResponse {});
        }
        let outcome = match note.error {
            Some(Reason { code, message, .. }) => Err(ApiError::reported(&code, message)),
            None => Ok(note.hosts),
        };
        let import = Asked::new(&call, note.request_id, Action::ImportImage(note.name));
        import.record(&outcome).await?;
        Ok(NoteImportResponse {})
    };
    api.shared
        .on_leader(
            Service::Controller,
            rpc::NoteImport::METHOD.path,
            request,
            Duration::ZERO,
            record,
        )
        .await
}

async fn pass_on(
    api: &Api,
    hosts: &[Host],
    first: ImportImageRequest,
    mut requests: impl Pieces,
) -> Result<ImportImageResponse, ApiError> {
    let (up, down): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| host.is_reachable());
    if up.is_empty() {
        return Err(ApiError::new(Code::HostUnreachable, "no host is up"));
    }
    let replaced = up.iter().any(|host| is_replaced(host, &first));
    if replaced {
        api.shared
            .consensus
            .read(|state| check_image_unused(state, &first.name))?;
    }
    let mut outcomes = Outcomes::new();
    let mut tasks = JoinSet::new();
    let mut receivers = Vec::new();
    for host in up {
        let location = VmLocation::of_host(host);
        match known_outcome(host, &first) {
            Some(outcome) => {
                outcomes.insert(location.host, outcome);
            }
            None => receivers.push(start(api, &mut tasks, location, &first)),
        }
    }
    while receivers.iter().any(|receiver| receiver.queue.is_some()) {
        let piece = next_piece(&mut requests).await?;
        if piece.finished && first.blake3.is_empty() {
            check_no_other_file(hosts, &first, &piece.blake3)?;
        }
        let passed = pass_to_all(&mut receivers, &piece).await;
        for (receiver, passed) in receivers.iter().zip(passed) {
            if let Err(stalled) = passed {
                outcomes.insert(receiver.location.host.clone(), Err(stalled));
            }
        }
    }
    let until = Instant::now() + AGENT_TIMEOUT;
    while let Ok(Some(ended)) = timeout_at(until, tasks.join_next()).await {
        if let Ok((host, outcome)) = ended {
            outcomes.insert(host, outcome);
        }
    }
    for receiver in receivers {
        outcomes.entry(receiver.location.host).or_insert_with(|| {
            let message = format!("the agent did not finish within {} s", AGENT_TIMEOUT.as_secs());
            Err(ApiError::new(Code::HostUnreachable, message))
        });
    }
    Ok(ImportImageResponse {
        hosts: shown(outcomes),
        down: down.iter().map(|host| VmLocation::of_host(host).host).collect(),
        side_effects: Vec::new(),
    })
}

/// Queues a piece for each host. Hosts that wait for a slower host get empty pieces as keep-alives, because agents
/// time out after a minute without a message.
async fn pass_to_all(receivers: &mut [Receiver], piece: &ImportImageRequest) -> Vec<Result<(), ApiError>> {
    let queues = receivers.iter().filter_map(|receiver| receiver.queue.clone());
    let waiting: Vec<_> = queues.filter(|_| !piece.finished).collect();
    let mut passed = pin!(join_all(
        receivers.iter_mut().map(|receiver| receiver.pass(piece))
    ));
    loop {
        if let Ok(passed) = timeout(KEEP_ALIVE_INTERVAL, &mut passed).await {
            return passed;
        }
        for queue in waiting
            .iter()
            .filter(|queue| queue.capacity() == queue.max_capacity())
        {
            let _ = queue.try_send(ImportImageRequest::default());
        }
    }
}

async fn next_piece(requests: &mut impl Pieces) -> Result<ImportImageRequest, ApiError> {
    let cancelled = |why: &str| ApiError::new(Code::Cancelled, format!("the import ended: {why}"));
    let Ok(piece) = timeout(STALL_TIMEOUT, requests.next()).await else {
        let why = format!("the client sent nothing for {} s", STALL_TIMEOUT.as_secs());
        return Err(cancelled(&why));
    };
    let piece = piece.transpose().map_err(|status| {
        if status.metadata().contains_key(CODE_KEY) {
            return ApiError::from(&status);
        }
        cancelled(status.message())
    })?;
    let piece = piece.ok_or_else(|| cancelled("the client sent only a part of the image"))?;
    if piece.data.len() > PIECE_BYTES_MAX {
        let message = format!(
            "data has {} bytes, at most {PIECE_BYTES_MAX} are allowed at once",
            piece.data.len()
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("data"));
    }
    Ok(piece)
}

/// The outcome if it is known without a transfer: the host has the same file, or a different one that must be kept.
fn known_outcome(host: &Host, first: &ImportImageRequest) -> Option<Result<bool, ApiError>> {
    let image = image_on(host, &first.name).filter(|image| !image.blake3.is_empty())?;
    if first.blake3.is_empty() {
        return None;
    }
    if image.blake3 == first.blake3 {
        return Some(Ok(true));
    }
    let message = "another file has this name; choose another name, or pass --replace (REST: replace=true)";
    (!first.replace).then(|| Err(ApiError::new(Code::ImageUnusable, message).field("replace")))
}

/// Rejects an import, once its digest is known, if a host keeps a different file of that name. The image would
/// otherwise differ between hosts, and no volume could be created from it.
fn check_no_other_file(hosts: &[Host], first: &ImportImageRequest, blake3: &str) -> Result<(), ApiError> {
    let known = ImportImageRequest {
        blake3: blake3.to_owned(),
        ..first.clone()
    };
    let up = hosts.iter().filter(|host| host.is_reachable());
    up.filter_map(|host| known_outcome(host, &known))
        .try_for_each(|outcome| outcome.map(drop))
}

/// Whether the import replaces a file on this host whose digest is different or unknown.
fn is_replaced(host: &Host, first: &ImportImageRequest) -> bool {
    let existing = image_on(host, &first.name);
    first.replace && existing.is_some_and(|image| image.blake3.is_empty() || image.blake3 != first.blake3)
}

fn start(
    api: &Api,
    tasks: &mut JoinSet<(String, Result<bool, ApiError>)>,
    location: VmLocation,
    first: &ImportImageRequest,
) -> Receiver {
    let (queue, pieces) = mpsc::channel(QUEUED_MAX);
    // This cannot fail, because the queue is empty.
    let _ = queue.try_send(first.clone());
    let (shared, target) = (api.shared.clone(), location.clone());
    let task = tasks.spawn(request_id::inherit(async move {
        let outcome = store(&shared.channels, &target, pieces).await;
        (target.host, outcome)
    }));
    Receiver {
        location,
        queue: Some(queue),
        task,
    }
}

async fn store(
    channels: &Channels,
    location: &VmLocation,
    pieces: mpsc::Receiver<ImportImageRequest>,
) -> Result<bool, ApiError> {
    let (mut agent, _connection) = channels.dedicated(&location.host, &location.agent_addr)?;
    let answer = agent.store_image(ReceiverStream::new(pieces)).await;
    Ok(agent_answer(location, Ok(answer))?.into_inner().unchanged)
}

impl Receiver {
    /// Queues a piece; does nothing if the host has failed. Fails if the host stops accepting data.
    async fn pass(&mut self, piece: &ImportImageRequest) -> Result<(), ApiError> {
        let Some(queue) = &self.queue else {
            return Ok(());
        };
        let sent = timeout(AGENT_TIMEOUT, queue.send(piece.clone())).await;
        if piece.finished || !matches!(sent, Ok(Ok(()))) {
            self.queue = None;
        }
        if sent.is_ok() {
            // If the host has failed, its task returns the error.
            return Ok(());
        }
        self.task.abort();
        let message = format!("the agent took no data for {} s", AGENT_TIMEOUT.as_secs());
        Err(ApiError::new(Code::HostUnreachable, message))
    }
}

fn shown(outcomes: Outcomes) -> Vec<ImageOnHost> {
    let on_host = |(host, outcome): (String, Result<bool, ApiError>)| ImageOnHost {
        host,
        unchanged: outcome == Ok(true),
        failure: outcome.err().map(Into::into),
    };
    outcomes.into_iter().map(on_host).collect()
}

/// Removes an image from all hosts.
pub(crate) async fn delete(call: Call, request: DeleteImageRequest) -> Result<DeleteImageResponse, ApiError> {
    let deletion = Asked::new(
        &call,
        request.request_id,
        Action::DeleteImage(request.name.clone()),
    );
    let hosts = deletion.once(remove_everywhere(call, request.name)).await?;
    Ok(DeleteImageResponse {
        hosts,
        side_effects: Vec::new(),
    })
}

async fn remove_everywhere(call: Call, name: String) -> Outcome {
    let hosts = call.api.consensus.read(|state| {
        check_image_unused(state, &name)?;
        Ok::<Vec<Host>, ApiError>(state.hosts().cloned().collect())
    })?;
    let mut outcomes = Outcomes::new();
    let mut tasks = JoinSet::new();
    for host in &hosts {
        let location = VmLocation::of_host(host);
        if host.is_reachable() {
            let (call, name) = (call.clone(), name.clone());
            tasks.spawn(request_id::inherit(async move {
                let outcome = remove(&call, &location, name).await;
                (location.host, outcome)
            }));
        } else if image_on(host, &name).is_some() {
            let message = format!(
                "the host is {}; delete the image again when it is up",
                host.absence()
            );
            outcomes.insert(location.host, Err(ApiError::new(Code::HostDown, message)));
        }
    }
    while let Some(ended) = tasks.join_next().await {
        if let Ok((host, outcome)) = ended {
            outcomes.insert(host, outcome);
        }
    }
    let up = |host: &&Host| host.is_reachable();
    let reporting = hosts.iter().filter(up).map(|host| VmLocation::of_host(host).host);
    let reporting: Vec<String> = reporting
        .filter(|host| outcomes.get(host).is_some_and(Result::is_ok))
        .collect();
    // Hosts that did not have the image are not listed.
    outcomes.retain(|_, outcome| *outcome != Ok(true));
    if outcomes.is_empty() {
        let message = format!("no host has an image {name:?}");
        return Err(ApiError::new(Code::ImageNotFound, message).field("name"));
    }
    tracing::info!(
        caller = call.caller.audit_name(),
        image = name,
        "deleted an image"
    );
    await_reports(&call, &name, &reporting).await;
    Ok(shown(outcomes))
}

/// Waits until these hosts no longer report the image. Hosts can share a folder, so a host that found no file to delete
/// may still need to update its report.
async fn await_reports(call: &Call, name: &str, hosts: &[String]) {
    let is_gone = |state: &State| {
        let mut hosts = hosts.iter().filter_map(|host| state.host(host));
        hosts.all(|host| image_on(host, name).is_none())
    };
    call.api.consensus.wait_until(REPORT_TIMEOUT, is_gone).await;
}

async fn remove(call: &Call, location: &VmLocation, name: String) -> Result<bool, ApiError> {
    let mut agent = agent(call, location)?;
    let answer = timeout(REMOVE_TIMEOUT, agent.remove_image(RemoveImageRequest { name })).await;
    Ok(!agent_answer(location, answer)?.into_inner().existed)
}

/// Rejects boot images whose format every host reports as unusable. The error includes the conversion command.
pub(crate) fn check_boot_images(api: &Shared, spec: Option<&VmSpec>) -> Result<(), ApiError> {
    let Some(spec) = spec else { return Ok(()) };
    let images = [("spec.kernel", &spec.kernel), ("spec.initrd", &spec.initrd)];
    for (field, name) in images.into_iter().filter(|(_, name)| !name.is_empty()) {
        let found = api.consensus.read(|state| unusable_image(state, name));
        let is_initrd = |image: &Image| field == "spec.initrd" && is_compressed(image);
        if let Some(image) = found.filter(|image| !is_initrd(image)) {
            return Err(
                ApiError::typed(Code::ImageInvalid, with_space_figures(image_problem(&image))).field(field),
            );
        }
    }
    Ok(())
}

/// The image `name` if each host that has it reports a problem.
fn unusable_image(state: &State, name: &str) -> Option<Image> {
    let mut images = state.hosts().filter_map(|host| image_on(host, name)).peekable();
    let first = images.peek().copied().cloned();
    first.filter(|_| images.all(|image| !image.problem.is_empty()))
}

/// Waits until a host has computed the digest of a new volume's image. Rejects an unusable image; the error includes
/// the conversion command.
///
/// # Errors
/// `image_unusable`.
pub(crate) async fn wait_for_digest(call: &Call, volume: Option<&Volume>) -> Result<(), ApiError> {
    let Some(name) = volume.map(|volume| &volume.image).filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let unusable =
        |message| ApiError::typed(Code::ImageUnusable, with_space_figures(message)).field("volume.image");
    let until = Instant::now() + DIGEST_TIMEOUT;
    let mut changed = call.api.consensus.changed();
    loop {
        changed.borrow_and_update();
        let (problem, is_pending) = call.api.consensus.read(|state| {
            let images = || state.hosts().filter_map(|host| image_on(host, name));
            let is_pending = images().all(|image| image.disk_bytes == 0 || image.blake3.is_empty())
                && images().any(|image| is_disk_kind(image) && image.blake3.is_empty());
            (unusable_image(state, name), is_pending)
        });
        if let Some(image) = problem {
            return Err(unusable(image_problem(&image)));
        }
        if !is_pending {
            return Ok(());
        }
        if Instant::now() >= until {
            let message = format!(
                "the hosts are still computing the digest of image {name}; try again when `ctl image list` shows it"
            );
            return Err(unusable(message));
        }
        // Ignore a timeout here, because the loop checks the digest once more.
        let _ = timeout_at(until, changed.changed()).await;
        call.check_still_leading()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receiver() -> (Receiver, mpsc::Receiver<ImportImageRequest>) {
        let (queue, pieces) = mpsc::channel(1);
        let receiver = Receiver {
            location: VmLocation::of_host(&Host::default()),
            queue: Some(queue),
            task: tokio::spawn(async {}).abort_handle(),
        };
        (receiver, pieces)
    }

    #[tokio::test]
    async fn import_sends_keepalives_to_fast_hosts_while_a_slow_host_blocks() {
        let piece = ImportImageRequest {
            data: vec![7],
            ..Default::default()
        };
        let ((mut slow, mut at_slow), (fast, mut at_fast)) = (receiver(), receiver());
        slow.pass(&piece).await.unwrap();
        let mut receivers = [slow, fast];
        let agents = async {
            assert_eq!(at_fast.recv().await.unwrap(), piece);
            let next = timeout(STALL_TIMEOUT, at_fast.recv()).await.unwrap();
            assert_eq!(next, Some(ImportImageRequest::default()));
            for _ in 0..2 {
                assert_eq!(at_slow.recv().await.unwrap(), piece);
            }
        };
        let (passed, ()) = tokio::join!(pass_to_all(&mut receivers, &piece), agents);
        assert_eq!(passed, [Ok(()), Ok(())]);
    }
}
