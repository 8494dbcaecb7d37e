//! Adds the key `side_effects` to the result of every change that has some, and to the schemas of these results.
//!
//! An error gets the key too, if earlier steps of the request have succeeded.

use std::collections::BTreeSet;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::CONTENT_LENGTH;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use drover_proto::{ApiError, Code};
use drover_views::SideEffectView;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;
use utoipa::openapi::path::Operation;
use utoipa::openapi::schema::ArrayBuilder;
use utoipa::openapi::{Components, Ref, RefOr, Schema};

use super::error::RestError;
use crate::api::with_side_effects;

const KEY: &str = "side_effects";

/// Middleware for all routes.
pub(super) async fn add(request: Request, next: Next) -> Response {
    let (response, effects) = with_side_effects(next.run(request)).await;
    if effects.is_empty() {
        return response;
    }
    with_key(response, KEY, json!(SideEffectView::list(effects))).await
}

/// Adds a key to the result of a change.
pub(super) async fn with_key(response: Response, key: &str, value: Value) -> Response {
    let (mut head, body) = response.into_parts();
    // The body is the JSON of one object, and is in memory already.
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(mut object) = serde_json::from_slice::<Map<String, Value>>(&bytes) else {
        let fault = ApiError::new(
            Code::Internal,
            "the request has succeeded, but its result is no JSON object",
        );
        return RestError::from(fault).into_response();
    };
    object.insert(key.to_owned(), value);
    head.headers.remove(CONTENT_LENGTH);
    Response::from_parts(head, Body::from(Value::Object(object).to_string()))
}

/// The names of the schemas of an operation's results.
pub(super) fn result_schemas(operation: &Operation) -> Vec<String> {
    let responses = json!(operation.responses);
    let results = responses.as_object().into_iter().flat_map(Map::values);
    let references =
        results.filter_map(|result| result["content"]["application/json"]["schema"]["$ref"].as_str());
    let names = references.filter_map(|reference| reference.rsplit('/').next());
    names.map(str::to_owned).collect()
}

/// Adds the key as an optional property to the schemas with these names, unless they have it.
pub(super) fn describe(components: &mut Components, names: &BTreeSet<String>) {
    let about = "Side effects of the request; only in the result of a change, and absent if there are none.";
    for name in names {
        if let Some(RefOr::T(Schema::Object(result))) = components.schemas.get_mut(name) {
            let list = ArrayBuilder::new()
                .items(Ref::from_schema_name(SideEffectView::name()))
                .description(Some(about));
            let property = RefOr::T(Schema::Array(list.build()));
            result.properties.entry(KEY.to_owned()).or_insert(property);
        }
    }
}
