//! Side effects, as the extended information of a resource.

use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use drover_proto::v1::SideEffect;
use drover_views::SideEffectView;
use serde_json::{Map, Value};

use super::fault::message;

pub(crate) const EXTENDED_INFO: &str = "@Message.ExtendedInfo";

/// One warning for each effect.
pub(crate) fn messages(effects: &[SideEffect]) -> Value {
    let lines = effects
        .iter()
        .map(|effect| SideEffectView::from(effect.clone()).line());
    lines
        .map(|line| message("Success", &[], "Warning", &line))
        .collect()
}

/// Adds the effects of a request to its response, unless that lists its own. A 204 stays one, because clients expect it.
pub async fn add_side_effects(response: Response, effects: &[SideEffect]) -> Response {
    let is_json = (response.headers().get(CONTENT_TYPE)).is_some_and(|kind| kind == "application/json");
    if effects.is_empty() || !is_json {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // The body is in memory already.
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(mut object) = serde_json::from_slice::<Map<String, Value>>(&bytes) else {
        return Response::from_parts(head, Body::from(bytes));
    };
    object.entry(EXTENDED_INFO).or_insert_with(|| messages(effects));
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(Value::Object(object).to_string()))
}
