//! Routes for events, as pages or as a resumable stream of server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event as Sent, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{Event, ListEventsRequest, ListEventsResponse};
use drover_views::EventView;
use futures_util::stream::{Stream, StreamExt, iter, unfold};
use serde::Deserialize;
use tonic::Status;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::list::{Page, Part};
use super::request::{Call, Params, number};

/// The header with which browsers resume an interrupted stream.
const LAST_EVENT_ID: &str = "last-event-id";
/// Interval between keep-alive comments on a stream.
const COMMENT_INTERVAL: Duration = Duration::from_secs(15);
/// How long one poll waits for an event.
const WAIT_MS: u32 = 25_000;
/// Maximum number of events per read.
const BATCH: u32 = 500;
/// Maximum number of events per read in a search for the latest ones.
const SEARCH_BATCH: u32 = 5_000;

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(list_events))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// List only events with a higher sequence number, oldest first. Default: the latest events; for a stream, only new
    /// events.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u64>)]
    after: Option<u64>,
    /// List only events of this object, such as `vm/web`.
    subject: Option<String>,
    /// Maximum number of events in a page, 1 to 1000. Default: 100.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<u64>,
    /// Value of `next_page` from the previous page.
    page_token: Option<String>,
}

/// List events, or follow them
///
/// With `Accept: text/event-stream` the response is a stream of server-sent events, each with its sequence number as
/// `id`. After an interruption the stream resumes after `Last-Event-ID`. If events since then are no longer stored, the
/// response is 410 `gone`; read the objects again in that case.
#[utoipa::path(
    get,
    path = "/events",
    params(EventQuery, ("Last-Event-ID" = Option<u64>, Header, description = "Sequence number of the last event received, to resume a stream")),
    responses((status = 200, content((Page<EventView> = "application/json"), (EventView = "text/event-stream")))),
)]
async fn list_events(
    call: Call,
    headers: HeaderMap,
    Params(query): Params<EventQuery>,
) -> Result<Response, RestError> {
    let subject = query.subject.clone().unwrap_or_default();
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    if accepted.is_some_and(|accepted| accepted.contains("text/event-stream")) {
        let last = last_event_id(&headers)?.or(query.after);
        return Ok(server_sent(call, subject, last).await?.into_response());
    }
    Ok(Json(page(&call, &subject, &query).await?).into_response())
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, RestError> {
    let Some(value) = headers.get(LAST_EVENT_ID) else {
        return Ok(None);
    };
    let seq = value.to_str().ok().and_then(|text| text.parse().ok());
    seq.map(Some).ok_or_else(|| {
        let message = format!("Last-Event-ID is {value:?}, expected the number of an event");
        RestError::invalid("Last-Event-ID", message)
    })
}

async fn page(call: &Call, subject: &str, query: &EventQuery) -> Result<Page<EventView>, RestError> {
    let part = Part {
        list: "events",
        limit: query.limit,
        page_token: query.page_token.as_deref(),
    };
    let limit = part.limit()?;
    let after = match part.after()? {
        Some(seq) => Some(seq.parse().unwrap_or_default()),
        None => query.after,
    };
    let Some(after) = after else {
        return Ok(Page {
            items: newest(call, subject, limit).await?,
            next_page: None,
        });
    };
    let mut events = events(call, subject, after, part.limit_with_next()?)
        .await?
        .events;
    let has_more = events.len() > limit;
    events.truncate(limit);
    let last = events.last().filter(|_| has_more);
    Ok(Page {
        next_page: last.map(|last| part.token(&last.seq.to_string())),
        items: events.into_iter().map(EventView::from).collect(),
    })
}

/// The latest `limit` events, oldest first. Searches further back if too few of the recent events match, or are visible.
async fn newest(call: &Call, subject: &str, limit: usize) -> Result<Vec<EventView>, RestError> {
    let last = events(call, subject, u64::MAX, 1).await?.last_seq;
    let mut length = limit as u64;
    loop {
        let after = last.saturating_sub(length);
        let mut found = events(call, subject, after, SEARCH_BATCH).await?;
        let is_full = found.events.len() == SEARCH_BATCH as usize;
        // Two reads cover all events that the cluster keeps.
        if let Some(seq) = found.events.last().map(|event| event.seq).filter(|_| is_full) {
            found
                .events
                .extend(events(call, subject, seq, SEARCH_BATCH).await?.events);
        }
        let is_all = after < found.first_seq || after == 0;
        if found.events.len() >= limit || is_all {
            let from = found.events.len().saturating_sub(limit);
            return Ok(found.events.into_iter().skip(from).map(EventView::from).collect());
        }
        length *= 8;
    }
}

async fn events(
    call: &Call,
    subject: &str,
    after_seq: u64,
    limit: u32,
) -> Result<ListEventsResponse, Status> {
    let request = ListEventsRequest {
        after_seq,
        wait_ms: 0,
        limit,
        subject: subject.to_owned(),
    };
    Ok(call.api.list_events(call.with(request)).await?.into_inner())
}

/// Returns the start sequence number (`last`, or the newest) and a stream of later events. An empty `subject` selects all.
/// The inner error reports a gap.
pub(super) async fn follow(
    call: Call,
    subject: String,
    last: Option<u64>,
) -> Result<Result<(u64, impl Stream<Item = Event>), String>, Status> {
    let now = events(&call, &subject, last.unwrap_or(u64::MAX), 1).await?;
    let last = last.unwrap_or(now.last_seq);
    // A sequence number that the leader has not reached comes from another cluster.
    if is_gone(last, &now) || last > now.last_seq {
        return Ok(Err(format!(
            "event {last} is not kept any more, the oldest is {}; read the objects anew, then follow new events",
            now.first_seq
        )));
    }
    let batches = unfold((call, subject, last), |(call, subject, last)| async move {
        let (events, last) = tokio::select! {
            next = next_events(&call, &subject, last) => next?,
            _ = call.signed_in.ended(&call.api) => return None,
        };
        Some((iter(events), (call, subject, last)))
    });
    Ok(Ok((last, batches.flatten())))
}

async fn server_sent(
    call: Call,
    subject: String,
    last: Option<u64>,
) -> Result<Sse<impl Stream<Item = Result<Sent, Infallible>>>, RestError> {
    let gone = |message| RestError::http(StatusCode::GONE, "gone", message);
    let (last, events) = follow(call, subject, last).await?.map_err(gone)?;
    // Send an id without data, so that a client can resume even if it disconnects before the first event.
    let position = iter([Ok(Sent::default().id(last.to_string()))]);
    let sent = events.filter_map(|event| async move {
        let id = event.seq.to_string();
        Sent::default()
            .id(id)
            .json_data(EventView::from(event))
            .ok()
            .map(Ok)
    });
    let comments = KeepAlive::new().interval(COMMENT_INTERVAL);
    Ok(Sse::new(position.chain(sent)).keep_alive(comments))
}

/// Whether events after `last` were lost.
fn is_gone(last: u64, answer: &ListEventsResponse) -> bool {
    last.saturating_add(1) < answer.first_seq
}

/// Waits for events, and returns them with the sequence number to continue from. `None` ends the stream; the client
/// gets the error when it reconnects.
async fn next_events(call: &Call, subject: &str, mut last: u64) -> Option<(Vec<Event>, u64)> {
    loop {
        let request = ListEventsRequest {
            after_seq: last,
            wait_ms: WAIT_MS,
            limit: BATCH,
            subject: subject.to_owned(),
        };
        let answer = call.api.own_events(&call.signed_in.caller, request).await.ok()?;
        if is_gone(last, &answer) {
            return None;
        }
        if let Some(newest) = answer.events.last().map(|event| event.seq) {
            return Some((answer.events, newest));
        }
        // Never move the cursor back: this controller may lag behind the controller that the client used before.
        last = last.max(answer.last_seq);
    }
}
