//! A resource as a response: its OData properties and its ETag.
//!
//! An ETag is `"DIGEST"` or `"REVISION-DIGEST"`. The digest covers the whole body, so `If-None-Match` never hides a new
//! power state. `If-Match` compares only the revision, as in REST, because the replicated state can check that atomically.

use axum::Json;
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH, LINK, LOCATION};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use drover_proto::{ApiError, Code};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::fault::Fault;
use super::schema::Schema;

const DIGEST_DIGITS: usize = 16;

pub(crate) fn link(uri: impl Into<String>) -> Value {
    json!({"@odata.id": uri.into()})
}

pub(crate) fn status(state: &str, health: &str) -> Value {
    json!({"State": state, "Health": health})
}

/// Formats `unix_ms` as a timestamp with a precision of one second.
pub(crate) fn date_time(unix_ms: u64) -> Value {
    let time = i64::try_from(unix_ms / 1000)
        .ok()
        .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    time.and_then(|time| time.format(&Rfc3339).ok()).into()
}

pub(crate) struct Resource {
    schema: Schema,
    pub(crate) uri: String,
    pub(crate) body: Value,
    revision: Option<String>,
}

impl Resource {
    /// Creates a resource whose `Id` is the last segment of `uri`. `properties` is an object.
    pub(crate) fn new(schema: Schema, uri: impl Into<String>, name: &str, mut properties: Value) -> Self {
        let uri: String = uri.into();
        if properties.get("Members").is_none() && properties.get("Id").is_none() {
            properties["Id"] = uri.rsplit('/').next().into();
        }
        properties["@odata.id"] = uri.as_str().into();
        properties["@odata.type"] = schema.odata_type().into();
        properties["Name"] = name.into();
        Self {
            schema,
            uri,
            body: properties,
            revision: None,
        }
    }

    /// Creates a collection without paging: sushy, Ansible and `fence_redfish` read only the first page.
    pub(crate) fn collection(
        schema: Schema,
        uri: impl Into<String>,
        name: &str,
        members: impl IntoIterator<Item = String>,
    ) -> Self {
        let members: Vec<Value> = members.into_iter().map(link).collect();
        Self::new(
            schema,
            uri,
            name,
            json!({"Members@odata.count": members.len(), "Members": members}),
        )
    }

    pub(crate) fn with_revision(mut self, revision: String) -> Self {
        self.revision = Some(revision);
        self
    }

    fn etag(&self) -> String {
        let digest = blake3::hash(self.body.to_string().as_bytes()).to_hex();
        match &self.revision {
            Some(revision) => format!("\"{revision}-{}\"", &digest[..DIGEST_DIGITS]),
            None => format!("\"{}\"", &digest[..DIGEST_DIGITS]),
        }
    }

    /// The revision that the request's `If-Match` header requires, if any.
    pub(crate) fn expected_revision(&self, headers: &HeaderMap) -> Result<Option<String>, Fault> {
        if !headers.contains_key(IF_MATCH) || tags(headers, &IF_MATCH).any(|tag| tag == "*") {
            return Ok(None);
        }
        let revision_of = |tag: &str| {
            Some(
                tag.strip_prefix('"')?
                    .strip_suffix('"')?
                    .split_once('-')?
                    .0
                    .to_owned(),
            )
        };
        let mut named = tags(headers, &IF_MATCH).filter_map(revision_of);
        let found = named.find(|revision| Some(revision) == self.revision.as_ref());
        let message = "If-Match does not name the current ETag; read the resource again";
        found
            .map(Some)
            .ok_or_else(|| ApiError::new(Code::Changed, message).into())
    }

    /// The answer to GET and HEAD.
    pub(crate) fn read(self, headers: &HeaderMap) -> Response {
        let etag = self.etag();
        if tags(headers, &IF_NONE_MATCH).any(|tag| tag == etag || tag == "*") {
            return (StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response();
        }
        self.with_etag(etag)
    }

    /// The response for a newly created resource or task at `location`.
    pub(crate) fn located(self, status: StatusCode, location: String) -> Response {
        (status, [(LOCATION, location)], self).into_response()
    }

    fn with_etag(mut self, etag: String) -> Response {
        self.body["@odata.etag"] = etag.as_str().into();
        ([(ETAG, etag), (LINK, self.schema.link())], Json(self.body)).into_response()
    }
}

impl IntoResponse for Resource {
    fn into_response(self) -> Response {
        let etag = self.etag();
        self.with_etag(etag)
    }
}

/// The ETags in the header `name`. Accepts weak tags, because compressing proxies mark tags as weak.
fn tags<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(|tag| tag.trim().trim_start_matches("W/"))
}
