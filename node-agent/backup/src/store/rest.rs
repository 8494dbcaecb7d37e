//! A store on a server with restic's REST protocol, such as rest-server or `rclone serve restic`.

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use hyper::body::Bytes;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Response, StatusCode};
use serde::Deserialize;
use url::Url;

use super::backend::Backend;
use super::http::{Call, Server, content_of};
use super::layout::{Layout, entry, is_hash};
use super::{FileKind, ListedFile};
use crate::tasks::{REQUESTS_MAX, map_in_parallel};

/// Size limit of a pack listing, which is not paginated. Enough for 700,000 packs, or 10 TiB.
const PACK_LISTING_BYTES_MAX: usize = 64 << 20;
const LISTING_BYTES_MAX: usize = 8 << 20;

pub(super) struct Rest {
    server: Server,
    base: Url,
    authorization: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    name: String,
    size: u64,
}

fn path(repository: &str, kind: FileKind, name: &str) -> String {
    match kind {
        FileKind::Config => format!("{repository}/config"),
        _ => format!("{repository}/{}/{name}", entry(kind)),
    }
}

impl Rest {
    pub(super) fn new(access: &StoreAccess, base: Url, retry_time: Duration) -> Result<Self, ApiError> {
        let credentials = access.credentials.as_ref().filter(|given| !given.user.is_empty());
        let pair = credentials.map(|given| format!("{}:{}", given.user, given.secret));
        Ok(Self {
            server: Server::new(access, retry_time, |_| false)?,
            base,
            authorization: pair.map(|pair| format!("Basic {}", BASE64_STANDARD.encode(pair))),
        })
    }

    fn send(&self, mut call: Call, path: &str, query: Option<&str>) -> Result<Response<Bytes>, ApiError> {
        call = call.header("accept", "application/vnd.x.restic.rest.v2");
        if let Some(authorization) = &self.authorization {
            call = call.header("authorization", authorization);
        }
        let mut url = self.base.clone();
        url.set_path(&format!("{}{path}", self.base.path()));
        url.set_query(query);
        self.server.send(&call, || url.clone())
    }

    fn refusal(&self, status: StatusCode, verb: &str, path: &str) -> ApiError {
        self.server.refusal(status, "", &format!("{verb} {path}"), None)
    }

    /// Asks for the size of each file, because version 1 of the protocol lists only names.
    fn with_sizes(&self, folder: &str, mut names: Vec<String>) -> Result<Vec<ListedFile>, ApiError> {
        names.retain(|name| is_hash(name));
        let files = map_in_parallel(&names, REQUESTS_MAX, |name| {
            let path = format!("{folder}{name}");
            let answer = self.send(Call::new(Method::HEAD), &path, None)?;
            let length = answer.headers().get(CONTENT_LENGTH);
            match (
                answer.status(),
                length.and_then(|length| length.to_str().ok()?.parse().ok()),
            ) {
                (StatusCode::OK, Some(bytes)) => Ok(Some(ListedFile {
                    name: name.clone(),
                    bytes,
                })),
                (StatusCode::NOT_FOUND, _) => Ok(None),
                (status, _) => Err(self.refusal(status, "tell the size of", &path)),
            }
        })?;
        Ok(files.into_iter().flatten().collect())
    }
}

impl Backend for Rest {
    fn create(&self, repository: &str) -> Result<(), ApiError> {
        let path = format!("{repository}/");
        match self
            .send(Call::new(Method::POST), &path, Some("create=true"))?
            .status()
        {
            status if status.is_success() => Ok(()),
            status @ StatusCode::INTERNAL_SERVER_ERROR => {
                Err(self.suspect_full(self.refusal(status, "create", &path)))
            }
            status => Err(self.refusal(status, "create", &path)),
        }
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        let (path, content) = (path(repository, kind, name), Bytes::from(content));
        let call = Call::new(Method::POST).header("content-type", "application/octet-stream");
        let sent = self.send(call.body(content.clone()), &path, None);
        let error = match sent.map(|answer| answer.status()) {
            Ok(status) if status.is_success() => return Ok(()),
            // Servers refuse to overwrite a file, even one stored by an earlier attempt whose response was lost.
            Ok(status @ StatusCode::FORBIDDEN) => self.refusal(status, "write", &path),
            // With a full disk, rclone answers 500, and rest-server 0.10 answers 400.
            Ok(status @ (StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_REQUEST)) => {
                self.suspect_full(self.refusal(status, "write", &path))
            }
            Ok(status) => return Err(self.refusal(status, "write", &path)),
            // Servers may refuse by closing the connection in the middle of the upload.
            Err(error) => error,
        };
        match self.get(repository, kind, name, 0..content.len() as u64 + 1) {
            Ok(Some(stored)) if stored == content => Ok(()),
            // A full rclone leaves an empty file, which would count as a lock or as damage.
            Ok(Some(stored)) if stored.is_empty() => {
                let _ = self.delete(repository, kind, name);
                Err(error)
            }
            _ => Err(error),
        }
    }

    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        let path = path(repository, kind, name);
        match content_of(self.send(Call::get_file(kind, &range), &path, None)?, &range) {
            Ok(content) => Ok(Some(content)),
            Err(answer) if answer.status() == StatusCode::NOT_FOUND => Ok(None),
            Err(answer) => Err(self.refusal(answer.status(), "read", &path)),
        }
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        let path = path(repository, kind, "");
        let bytes_max = if kind == FileKind::Pack {
            PACK_LISTING_BYTES_MAX
        } else {
            LISTING_BYTES_MAX
        };
        let answer = self.send(Call::get(bytes_max), &path, None)?;
        match answer.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Ok(Vec::new()),
            status => return Err(self.refusal(status, "list", &path)),
        }
        if let Ok(names) = serde_json::from_slice(answer.body()) {
            return self.with_sizes(&path, names);
        }
        // rest-server writes an empty list as `null`.
        let entries: Option<Vec<Entry>> = serde_json::from_slice(answer.body()).map_err(|_| {
            self.server
                .nonsense("a listing that is not in restic's REST protocol")
        })?;
        let files = entries.into_iter().flatten().filter(|entry| is_hash(&entry.name));
        Ok(files
            .map(|Entry { name, size }| ListedFile { name, bytes: size })
            .collect())
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        let path = path(repository, kind, name);
        match self.send(Call::new(Method::DELETE), &path, None)?.status() {
            status if status.is_success() || status == StatusCode::NOT_FOUND => Ok(()),
            status @ StatusCode::FORBIDDEN => {
                let remedy = (
                    Code::StoreRefused,
                    "if the server is append-only, mark the store as such",
                );
                Err(self
                    .server
                    .refusal(status, "", &format!("delete {path}"), Some(remedy)))
            }
            status => Err(self.refusal(status, "delete", &path)),
        }
    }

    fn folders(&self, _prefix: &str) -> Result<Option<Vec<String>>, ApiError> {
        Ok(None)
    }

    fn own_layout(&self) -> Layout {
        Layout::Flat
    }
}
