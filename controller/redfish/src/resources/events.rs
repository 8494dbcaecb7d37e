//! The cluster's events as server-sent events, with their sequence numbers as ids.
//!
//! No event says that a VM is off: a client that waits for that reads the power state.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::ACCEPT;
use axum::response::IntoResponse;
use axum::response::sse::{Event as Sent, KeepAlive, Sse};
use drover_proto::v1::Event;
use futures_util::StreamExt;
use futures_util::stream::{empty, iter};
use serde_json::{Value, json};

use super::tasks::task_uri;
use crate::protocol::call::{Answer, Call};
use crate::protocol::fault::{BASE, Fault};
use crate::protocol::input::header;
use crate::protocol::resource::{Resource, date_time, link, status};
use crate::protocol::route::{ACCOUNTS, EVENT_SERVICE, EVENT_STREAM, MANAGER, host_uri, vm_uri};
use crate::protocol::schema;

/// Interval between keep-alive comments on a stream.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);
/// The kinds of events that report a problem.
const PROBLEMS: [&str; 26] = [
    "cluster.restored",
    "cluster.shutdown",
    "controller.link_lost",
    "host.bmc_mismatch",
    "host.bmc_unusable",
    "host.down",
    "host.drain_failed",
    "host.ends_quorum",
    "host.left_off",
    "host.link_lost",
    "host.not_switched_off",
    "host.not_switched_on",
    "host.outage",
    "host.quarantined",
    "host.unhealthy",
    "host.vm_stuck",
    "migration.aborted",
    "vm.failed",
    "vm.held",
    "vm.hung",
    "vm.not_evacuated",
    "vm.panicked",
    "vm.paused",
    "vm.start_cancelled",
    "vm.unknown",
    "vm.unresponsive",
];

pub(super) fn service() -> Resource {
    let properties = json!({
        "ServiceEnabled": true,
        "ServerSentEventUri": EVENT_STREAM,
        // sushy requires this property.
        "Actions": {},
        "EventFormatTypes": ["Event"],
        "RegistryPrefixes": ["Base", "ResourceEvent", "TaskEvent"],
        "Status": status("Enabled", "OK"),
    });
    Resource::new(schema::EVENT_SERVICE, EVENT_SERVICE, "Events", properties)
}

pub(super) async fn stream(call: &Call<'_>) -> Answer {
    let takes_stream = |accepted: &str| {
        ["text/event-stream", "text/*", "*/*"]
            .iter()
            .any(|kind| accepted.contains(kind))
    };
    if !header(&call.head.headers, ACCEPT.as_str()).is_none_or(takes_stream) {
        let text = "this is a stream; send Accept: text/event-stream";
        return Err(Fault::new(
            StatusCode::NOT_ACCEPTABLE,
            "HeaderInvalid",
            &["Accept"],
            text,
        ));
    }
    // Redfish requires that an invalid `Last-Event-ID` is ignored.
    let after = header(&call.head.headers, "last-event-id").and_then(|id| id.parse().ok());
    let mut first = vec![Sent::default().comment("connected")];
    let mut events = call.caller.events(after).await?;
    if events.is_none() {
        first.push(lost_events());
        events = call.caller.events(None).await?;
    }
    let (last, events) = events.unzip();
    first.extend(last.map(|last| Sent::default().id(last.to_string())));
    let sent = iter(first).chain(
        events
            .unwrap_or_else(|| empty().boxed())
            .map(|event| sent(&event)),
    );
    let comments = KeepAlive::new().interval(COMMENT_INTERVAL);
    Ok(Sse::new(sent.map(Ok::<_, Infallible>))
        .keep_alive(comments)
        .into_response())
}

fn envelope(id: &str, mut record: Value) -> Sent {
    (record["MemberId"], record["EventType"]) = ("0".into(), "Other".into());
    let body =
        json!({"@odata.type": schema::EVENT.odata_type(), "Id": id, "Name": "Event", "Events": [record]});
    Sent::default().data(body.to_string())
}

fn lost_events() -> Sent {
    let record = json!({
        "MessageId": format!("{BASE}.EventBufferExceeded"),
        "MessageSeverity": "Warning",
        "Message": "the events after Last-Event-ID are not kept any more; read the resources again",
    });
    envelope("lost", record)
}

fn sent(event: &Event) -> Sent {
    let (kind, name) = event.subject.split_once('/').unwrap_or_default();
    let origin = match kind {
        "vm" => vm_uri(name),
        "host" => host_uri(name),
        "migration" | "operation" => task_uri(name),
        "user" => format!("{ACCOUNTS}/{name}"),
        _ => MANAGER.to_owned(),
    };
    let (message_id, arguments): (_, &[&str]) = match event.kind.as_str() {
        "migration.planned" | "operation.started" => ("TaskEvent.1.0.TaskStarted", &[name]),
        "migration.done" => ("TaskEvent.1.0.TaskCompletedOK", &[name]),
        "migration.aborted" => ("TaskEvent.1.0.TaskAborted", &[name]),
        "vm.created" | "host.registered" | "user.created" => ("ResourceEvent.1.3.ResourceCreated", &[]),
        "vm.deleted" | "host.removed" | "user.deleted" => ("ResourceEvent.1.3.ResourceRemoved", &[]),
        _ => ("ResourceEvent.1.3.ResourceChanged", &[]),
    };
    let is_problem = PROBLEMS.contains(&event.kind.as_str());
    let id = event.seq.to_string();
    let record = json!({
        "EventId": id,
        "EventTimestamp": date_time(event.time_ms),
        "MessageId": message_id,
        "MessageArgs": arguments,
        "MessageSeverity": if is_problem { "Warning" } else { "OK" },
        "Message": format!("{} [{}]", event.message, event.kind),
        "OriginOfCondition": link(origin),
    });
    envelope(&id, record).id(id)
}
