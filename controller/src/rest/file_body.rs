//! Files as bodies of requests. Unlike JSON, they are not buffered before the handler runs and have no overall time
//! limit, so the handler must check the caller's role before it reads.

use std::time::Duration;

use axum::body::{BodyDataStream, Bytes};
use axum::extract::{FromRequest, Request};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{Method, StatusCode};
use futures_util::StreamExt;
use tokio::time::timeout;
use tonic::Status;
use utoipa::openapi::{KnownFormat, ObjectBuilder, RefOr, Schema, SchemaFormat, Type};
use utoipa::{PartialSchema, ToSchema};

use super::error::RestError;
use super::{PREFIX, Rest};

const MEDIA_TYPE: &str = "application/octet-stream";
/// Idle timeout of an upload.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the request is for a route that takes a [`FileBody`].
pub(super) fn is_upload(request: &Request) -> bool {
    let path = request.uri().path().strip_prefix(PREFIX).unwrap_or_default();
    let is_image = matches!(path.rsplit_once('/'), Some(("/images", _)));
    request.method() == Method::POST && (is_image || path == "/cluster/restore")
}

/// A file upload that is streamed from the request body.
pub(super) struct FileBody {
    chunks: BodyDataStream,
    /// The rest of the last chunk.
    unread: Bytes,
    size_bytes: u64,
    remaining_bytes: u64,
}

impl FromRequest<Rest> for FileBody {
    type Rejection = RestError;

    async fn from_request(request: Request, _: &Rest) -> Result<Self, RestError> {
        let headers = request.headers();
        // Reject other content types, because a form upload would be stored with its form encoding.
        if let Some(given) = headers.get(CONTENT_TYPE)
            && !given.as_bytes().eq_ignore_ascii_case(MEDIA_TYPE.as_bytes())
        {
            let message = format!("Content-Type is {given:?}; send the file itself, as {MEDIA_TYPE}");
            let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return Err(RestError::http(status, "unsupported_media_type", message));
        }
        // Require `Content-Length`, because on HTTP/2 only the size distinguishes an aborted body from a complete body.
        let length = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok());
        let Some(size_bytes) = length.and_then(|text| text.parse::<u64>().ok()) else {
            let message = "Content-Length is missing; send a file of known size as the body";
            let status = StatusCode::LENGTH_REQUIRED;
            return Err(RestError::http(status, "length_required", message));
        };
        if size_bytes == 0 {
            return Err(RestError::invalid("body", "the body is empty, expected a file"));
        }
        Ok(Self {
            chunks: request.into_body().into_data_stream(),
            unread: Bytes::new(),
            size_bytes,
            remaining_bytes: size_bytes,
        })
    }
}

impl FileBody {
    /// The size of the whole file.
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The next `bytes_max` bytes, or the rest of the file; empty at its end.
    ///
    /// # Errors
    /// The upload was interrupted, or has stalled.
    pub(super) async fn read(&mut self, bytes_max: usize) -> Result<Vec<u8>, Status> {
        let wanted = bytes_max.min(usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX));
        let mut data = Vec::with_capacity(wanted);
        while data.len() < wanted {
            if self.unread.is_empty() {
                self.unread = self.next_chunk().await?;
            }
            let count = self.unread.len().min(wanted - data.len());
            data.extend_from_slice(&self.unread.split_to(count));
            self.remaining_bytes -= count as u64;
        }
        Ok(data)
    }

    async fn next_chunk(&mut self) -> Result<Bytes, Status> {
        match timeout(STALL_TIMEOUT, self.chunks.next()).await {
            Ok(Some(Ok(chunk))) => Ok(chunk),
            Ok(_) => Err(Status::cancelled(format!(
                "the last {} of {} bytes are missing",
                self.remaining_bytes, self.size_bytes
            ))),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "the client sent nothing for {} s",
                STALL_TIMEOUT.as_secs()
            ))),
        }
    }
}

impl PartialSchema for FileBody {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Binary)))
            .description(Some("The content of the file."))
            .into()
    }
}

impl ToSchema for FileBody {}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use futures_util::stream::iter;

    use super::*;

    fn file(size_bytes: u64, chunks: Vec<&'static str>) -> FileBody {
        let chunks = iter(chunks).map(Ok::<_, std::io::Error>);
        FileBody {
            chunks: Body::from_stream(chunks).into_data_stream(),
            unread: Bytes::new(),
            size_bytes,
            remaining_bytes: size_bytes,
        }
    }

    #[tokio::test]
    async fn read_results_do_not_depend_on_body_chunking() {
        for chunks in [vec!["abcdefg"], vec!["a", "", "bcdef", "g"]] {
            let mut file = file(7, chunks);
            for piece in ["abc", "def", "g", ""] {
                assert_eq!(file.read(3).await.unwrap(), piece.as_bytes());
            }
        }
    }

    #[tokio::test]
    async fn a_body_that_ends_early_without_an_error_is_rejected() {
        let refused = file(7, vec!["abcd"]).read(100).await.unwrap_err();
        assert_eq!(refused.message(), "the last 3 of 7 bytes are missing");
    }
}
