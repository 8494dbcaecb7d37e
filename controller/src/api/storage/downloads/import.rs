//! Imports an image from a URL in the caller's name. Like an upload, it ends when the caller disconnects.

use drover_proto::v1::{ImportImageRequest, ImportImageResponse};
use drover_proto::{ApiError, Code, rpc};
use drover_state::check_image_name;
use futures_util::StreamExt;
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use tokio::sync::oneshot;
use utoipa::ToSchema;

use super::{Downloads, fault};
use crate::api::storage::images::{self, Pieces};
use crate::api::{Api, Caller};

/// The source of an image.
// No `Debug`: the URL's query may be a signature.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct UrlImport {
    /// URL of the file. It and each redirect must be below `media.url_prefixes` of the controller's configuration.
    url: String,
    /// Expected SHA-256 digest of the file, as 64 hexadecimal digits. A file with another digest is discarded.
    sha256: Option<String>,
    /// Replace a different file with the same name.
    #[serde(default)]
    replace: bool,
}

impl Api {
    /// Downloads an image to all hosts that are up. Dropping the future cancels the import.
    pub(crate) async fn import_from_url(
        &self,
        downloads: &Downloads,
        caller: &Caller,
        name: &str,
        source: UrlImport,
    ) -> Result<ImportImageResponse, ApiError> {
        let first = ImportImageRequest {
            name: name.to_owned(),
            replace: source.replace,
            ..ImportImageRequest::default()
        };
        // The import also checks access and the name, but only after the server was contacted.
        self.shared.admit::<rpc::ImportImage>(caller, &first)?;
        check_image_name("name", name)?;
        let expected = source.sha256.as_deref().map(parse_sha256).transpose()?;
        let url = downloads.fetcher.config.allow(&source.url, None)?;
        let messages = downloads.fetcher.open(url, first).await?;
        let (_connected, disconnected) = oneshot::channel::<()>();
        let messages = verified(messages, expected).take_until(disconnected);
        let imported = images::import(self, caller.clone().request(messages)).await;
        Ok(imported.map_err(fault)?.into_inner())
    }
}

fn parse_sha256(text: &str) -> Result<String, ApiError> {
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    let shown: String = text.chars().take(80).collect();
    let message = format!("invalid sha256 {shown:?}, expected 64 hexadecimal digits");
    Err(ApiError::new(Code::InvalidArgument, message).field("sha256"))
}

/// Replaces the last message with an error if the data has another digest, so that no host keeps the file.
fn verified(messages: impl Pieces, expected: Option<String>) -> impl Pieces {
    let mut hasher = Context::new(&SHA256);
    messages.map(move |piece| {
        let (Ok(message), Some(expected)) = (&piece, &expected) else {
            return piece;
        };
        hasher.update(&message.data);
        if message.finished {
            let digest = hasher.clone().finish();
            let digits: Vec<_> = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            let found = digits.concat();
            if found != *expected {
                let text = format!("the image has SHA-256 digest {found}, expected {expected}");
                return Err(ApiError::new(Code::DigestMismatch, text).field("sha256").into());
            }
        }
        piece
    })
}
