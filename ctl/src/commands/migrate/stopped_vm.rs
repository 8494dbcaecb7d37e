//! `ctl migrate` of a VM that does not run: an operation moves its volumes. Ctrl-C cancels it.

use drover_proto::{Code, rpc, v1};
use drover_views::{OperationState, OperationView};

use crate::commands::Session;
use crate::commands::operation::follow::{until_succeeded_or_cancel, with_wait_hint};
use crate::commands::volume_move::warn_of_failover_obstacle;
use crate::failure::{CliError, Result};
use crate::output::Output;
use crate::wait::{Deadline, Wait};

/// Moves the VM whose live migration got `refusal`, and waits for that if there is a deadline. `ignored` names the given
/// options that would have changed a live migration's copy.
pub async fn run(
    session: &Session,
    request: v1::MoveVmRequest,
    refusal: CliError,
    deadline: Option<Deadline>,
    ignored: &[&str],
) -> Result<()> {
    let (client, name) = (&session.client, request.vm.clone());
    let begun = match client.ask::<rpc::MoveVm>(request).await {
        Ok(operation) => OperationView::from(operation),
        // It neither runs nor is stopped.
        Err(failure) if failure.code == Code::VmState.as_str() => return Err(refusal),
        Err(failure) if failure.code == Code::ProtocolVersion.as_str() => {
            return Err(refusal.followed_by(&format!("moving it is not possible yet: {}", failure.message)));
        }
        Err(failure) => return Err(failure),
    };
    let id = begun.id.as_str();
    let has_volume = begun
        .subjects
        .iter()
        .any(|subject| subject.starts_with("volume/"));
    if has_volume && !ignored.is_empty() {
        let options = ignored.join(" or ");
        Output::warn(&format!(
            "{name} does not run, so its volumes move without {options}"
        ));
    }
    let nothing_moved = (begun.state == OperationState::Succeeded && !has_volume)
        .then(|| format!("no data was moved: {name} does not run, and its volumes need no copy"));
    let Some(deadline) = deadline else {
        let sentence =
            nothing_moved.unwrap_or_else(|| with_wait_hint(&format!("started to {}", begun.title), Some(id)));
        return session.out.done(&begun, &sentence);
    };
    let what = format!("the move of {name}");
    let wait = Wait::new(session.out, what, deadline).with_cancel_hint(id);
    let cancelled = CliError::interrupted(format!(
        "move cancelled, the volumes of {name} stay in their pools"
    ));
    let ended = until_succeeded_or_cancel(client, id, wait, cancelled).await?;
    if let Ok(vm) = client.vm(&name).await {
        warn_of_failover_obstacle(session, &vm);
    }
    let sentence = nothing_moved.unwrap_or_else(|| format!("operation {id} ({}) succeeded", ended.title));
    session.out.done(&ended, &sentence)
}
