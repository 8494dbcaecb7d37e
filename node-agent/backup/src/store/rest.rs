//! A store on a server with restic's REST protocol, such as rest-server or `rclone serve restic`.

use std::ops::Range;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use hyper::body::Bytes;
use hyper::{Method, Response, StatusCode};
use serde::Deserialize;
use url::Url;

use super::http::{Call, Server, content_of};
use super::layout::{entry, is_hash, sha256_hex};
use super::{FileKind, ListedFile, Store};
use crate::tasks::{REQUESTS_MAX, map_in_parallel};

/// The folder that lists the VMs, because the protocol cannot list repositories. Its `keys` subfolder has one file per
/// VM, containing the UUID. It has no `config`, so restic never prunes it.
const VM_LIST: &str = "vm-list";
const UUID_BYTES_MAX: u64 = 128;
const VMS_MAX: usize = 100_000;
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

/// The repository's single-level folder name. rest-server accepts only two path levels, and the store's URL may use one.
pub(super) fn folder(repository: &str) -> String {
    repository.replace('/', "-")
}

fn path(repository: &str, kind: FileKind, name: &str) -> String {
    match kind {
        FileKind::Config => format!("{}/config", folder(repository)),
        _ => format!("{}/{}/{name}", folder(repository), entry(kind)),
    }
}

impl Rest {
    pub(super) fn new(access: &StoreAccess, base: Url) -> Result<Self, ApiError> {
        let credentials = access.credentials.as_ref().filter(|given| !given.user.is_empty());
        let pair = credentials.map(|given| format!("{}:{}", given.user, given.secret));
        Ok(Self {
            server: Server::new(access, |_| false)?,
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
}

impl Store for Rest {
    fn create(&self, repository: &str) -> Result<(), ApiError> {
        let path = format!("{}/", folder(repository));
        match self
            .send(Call::new(Method::POST), &path, Some("create=true"))?
            .status()
        {
            status if status.is_success() => Ok(()),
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
            Ok(status) => return Err(self.refusal(status, "write", &path)),
            // Servers may refuse by closing the connection in the middle of the upload.
            Err(error) => error,
        };
        match self.get(repository, kind, name, 0..content.len() as u64 + 1) {
            Ok(Some(stored)) if stored == content => Ok(()),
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
        match content_of(self.send(Call::get_range(&range), &path, None)?, &range) {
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
        // rest-server writes an empty list as `null`.
        let entries: Option<Vec<Entry>> = serde_json::from_slice(answer.body()).map_err(|_| {
            self.server
                .nonsense("a listing that is not in version 2 of restic's REST protocol")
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

    fn register_vm(&self, uuid: &str) -> Result<(), ApiError> {
        let name = sha256_hex(uuid.as_bytes());
        let stored = self.get(VM_LIST, FileKind::Key, &name, 0..UUID_BYTES_MAX)?;
        if stored.is_some_and(|stored| stored == uuid.as_bytes()) {
            return Ok(());
        }
        self.create(VM_LIST)?;
        self.put(VM_LIST, FileKind::Key, &name, uuid.into())
    }

    fn list_vms(&self) -> Result<Vec<String>, ApiError> {
        let files = self.list(VM_LIST, FileKind::Key)?;
        if files.len() > VMS_MAX {
            return Err(self
                .server
                .nonsense(&format!("a list of more than {VMS_MAX} VMs")));
        }
        map_in_parallel(&files, REQUESTS_MAX, |file| {
            let stored = self.get(VM_LIST, FileKind::Key, &file.name, 0..UUID_BYTES_MAX)?;
            let intact = stored.filter(|uuid| sha256_hex(uuid) == file.name);
            Ok(intact.and_then(|uuid| String::from_utf8(uuid).ok()))
        })
        .map(|uuids| uuids.into_iter().flatten().collect())
    }
}
