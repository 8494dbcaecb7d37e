//! An authenticated request, as passed to the resource handlers.

use axum::body::Bytes;
use axum::http::request::Parts;
use axum::response::Response;
use tonic::metadata::MetadataMap;

use super::fault::Fault;
use super::input::Fields;
use super::resource::Resource;
use crate::backend::{Backend, Caller, Operations};

pub(crate) type Answer = Result<Response, Fault>;

pub(crate) struct Call<'a> {
    pub(crate) api: &'a Operations,
    pub(crate) caller: Box<dyn Caller>,
    pub(crate) head: Parts,
    body: Bytes,
}

impl<'a> Call<'a> {
    pub(crate) fn new(backend: &'a dyn Backend, caller: Box<dyn Caller>, head: Parts, body: Bytes) -> Self {
        Self {
            api: backend.operations(),
            caller,
            head,
            body,
        }
    }

    /// Wraps `message` in a gRPC request on behalf of the caller.
    pub(crate) fn with<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(MetadataMap::new(), self.caller.extensions(None), message)
    }

    /// Builds a gRPC request that changes `current` on behalf of the caller, subject to `If-Match`.
    pub(crate) fn change<T>(&self, current: &Resource, message: T) -> Result<tonic::Request<T>, Fault> {
        let extensions = self
            .caller
            .extensions(current.expected_revision(&self.head.headers)?);
        Ok(tonic::Request::from_parts(
            MetadataMap::new(),
            extensions,
            message,
        ))
    }

    pub(crate) fn properties(&self) -> Result<Fields, Fault> {
        Fields::parse(&self.head.headers, &self.body, None)
    }

    pub(crate) fn parameters(&self, action: &'static str) -> Result<Fields, Fault> {
        Fields::parse(&self.head.headers, &self.body, Some(action))
    }

    /// A "not found" error for the request's path.
    pub(crate) fn missing(&self, text: &str) -> Fault {
        Fault::missing(self.head.uri.path(), text)
    }
}
