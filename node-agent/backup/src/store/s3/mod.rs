//! A store in an S3 bucket, addressed in path style. The signature is in the URL, so no message contains a URL.

mod object_lock;
mod undelete;
mod xml;

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use hyper::body::Bytes;
use hyper::{Method, Response, StatusCode};
use jiff::Timestamp;
use md5::{Digest, Md5};
use rusty_s3::{Bucket, Credentials, Map, UrlStyle};

use super::backend::Backend;
use super::http::{Call, Server, content_of};
use super::layout::{self, CHECKS, ENTRIES_MAX};
use super::{BucketLocation, FileKind, ListedFile};
use xml::Page;

/// Lifetime of a request signature, in seconds. Long enough to tolerate a local clock that is behind.
const SIGNATURE_SECONDS: u64 = 3600;
/// Size limit of a listing page, which has at most 1,000 keys of 1,024 bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Page limit, which also stops an endless listing of empty pages.
const PAGES_MAX: usize = 20_000;

pub(super) struct S3 {
    server: Server,
    bucket: Bucket,
    credentials: Credentials,
    /// The key prefix within the bucket: empty, or ending with a slash.
    prefix: String,
    object_lock_days: u32,
}

fn is_temporary(answer: &Response<Bytes>) -> bool {
    answer.status().is_client_error()
        && matches!(
            xml::error_code(answer.body()).as_str(),
            "RequestTimeout" | "BadDigest" | "IncompleteBody" | "OperationAborted" | "SlowDown"
        )
}

/// Whether the bucket exists, and lacks the object. Any other 404 must not look like a missing file.
fn is_missing(answer: &Response<Bytes>) -> bool {
    answer.status() == StatusCode::NOT_FOUND
        && matches!(
            xml::error_code(answer.body()).as_str(),
            "NoSuchKey" | "NoSuchVersion"
        )
}

/// A `PUT` with the checksum that Object Lock requires.
fn upload(content: Vec<u8>) -> Call {
    let checksum = BASE64_STANDARD.encode(Md5::digest(&content));
    Call::new(Method::PUT)
        .header("content-md5", checksum)
        .body(content)
}

impl S3 {
    pub(super) fn new(
        access: &StoreAccess,
        at: &BucketLocation,
        retry_time: Duration,
    ) -> Result<Self, ApiError> {
        let server = Server::new(access, retry_time, is_temporary)?;
        let bucket = Bucket::new(
            at.endpoint.clone(),
            UrlStyle::Path,
            at.bucket.clone(),
            at.region.clone(),
        );
        let bucket = bucket.map_err(|error| {
            server
                .title
                .error(Code::InvalidArgument, format!("has an invalid URL: {error}"))
        })?;
        let given = access.credentials.clone().unwrap_or_default();
        Ok(Self {
            server,
            bucket,
            credentials: Credentials::new(given.user, given.secret),
            prefix: at.prefix.clone(),
            object_lock_days: access.store.as_ref().map_or(0, |store| store.object_lock_days),
        })
    }

    fn key(&self, repository: &str, kind: FileKind, name: &str) -> String {
        format!("{}{}", self.prefix, layout::path(repository, kind, name))
    }

    /// Sends a signed request for the object `key`, or for the bucket if `key` is empty.
    fn send(&self, call: &Call, key: &str, query: &[(&str, &str)]) -> Result<Response<Bytes>, ApiError> {
        let method = match call.method {
            Method::PUT => rusty_s3::Method::Put,
            Method::DELETE => rusty_s3::Method::Delete,
            _ => rusty_s3::Method::Get,
        };
        // Signing requires sorted parameters and headers.
        let (mut parameters, mut headers) = (Map::new(), Map::new());
        for (name, value) in query {
            parameters.insert(*name, *value);
        }
        // The range is not signed, because caches and gateways may change it.
        for (name, value) in call.headers.iter().filter(|(name, _)| *name != "range") {
            headers.insert(*name, value.as_str());
        }
        self.server.send(call, || {
            rusty_s3::signing::sign(
                &Timestamp::now(),
                method,
                self.bucket.object_url(key),
                self.credentials.key(),
                self.credentials.secret(),
                None,
                self.bucket.region(),
                SIGNATURE_SECONDS,
                parameters.iter(),
                headers.iter(),
            )
        })
    }

    /// Converts an S3 error response. Includes only its code, because its message may echo the signed request.
    fn refusal(&self, answer: &Response<Bytes>, verb: &str, key: &str) -> ApiError {
        let code = xml::error_code(answer.body());
        let refused = |remedy| Some((Code::StoreRefused, remedy));
        let remedy = match code.as_str() {
            "NoSuchBucket" => refused("create the bucket, or correct the store's URL"),
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" => {
                refused("check its access key, secret key and region")
            }
            "AuthorizationQueryParametersError"
            | "PermanentRedirect"
            | "TemporaryRedirect"
            | "InvalidRegion" => refused("use the bucket's region in the credentials and in the URL"),
            "AccessDenied" | "RequestTimeTooSkewed" => {
                refused("check the permissions of its access key, and this machine's clock")
            }
            "InvalidRequest" | "InvalidBucketState" if self.object_lock_days > 0 => {
                refused("check that the bucket has Object Lock")
            }
            "RequestTimeout" | "BadDigest" | "IncompleteBody" | "OperationAborted" | "SlowDown" => Some((
                Code::StoreUnreachable,
                "check the network, or lower the store's concurrency",
            )),
            code if code.contains("Quota") || code.contains("StorageFull") => {
                Some((Code::StoreFull, "add space, or keep fewer backups"))
            }
            _ => None,
        };
        let detail = if code.is_empty() {
            code
        } else {
            format!(" ({code})")
        };
        let task = format!("{verb} \"{}\"", key.escape_debug());
        self.server.refusal(answer.status(), &detail, &task, remedy)
    }

    fn succeed(&self, answer: Response<Bytes>, verb: &str, key: &str) -> Result<Bytes, ApiError> {
        if !answer.status().is_success() {
            return Err(self.refusal(&answer, verb, key));
        }
        Ok(answer.into_body())
    }

    fn write(&self, key: &str, content: Vec<u8>, is_locked: bool) -> Result<(), ApiError> {
        let mut call = upload(content);
        if let Some(until) = self.locked_until(Timestamp::now()).filter(|_| is_locked) {
            call = object_lock::with_lock(call, until);
        }
        let answer = self.send(&call, key, &[])?;
        // `rclone serve s3` answers so with a full disk.
        if answer.status() == StatusCode::INTERNAL_SERVER_ERROR {
            return Err(self.suspect_full(self.refusal(&answer, "write", key)));
        }
        self.succeed(answer, "write", key).map(drop)
    }

    fn read(
        &self,
        key: &str,
        query: &[(&str, &str)],
        range: &Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        self.content(self.send(&Call::get_range(range), key, query)?, key, range)
    }

    fn content(
        &self,
        answer: Response<Bytes>,
        key: &str,
        range: &Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        match content_of(answer, range) {
            Ok(content) => Ok(Some(content)),
            Err(answer) if is_missing(&answer) => Ok(None),
            Err(answer) => Err(self.refusal(&answer, "read", key)),
        }
    }

    /// Passes the pages of a listing to `visit`, for as long as that returns true.
    fn pages(
        &self,
        prefix: &str,
        options: &[(&str, &str)],
        mut position: Vec<(&'static str, String)>,
        mut visit: impl FnMut(Page) -> Result<bool, ApiError>,
    ) -> Result<(), ApiError> {
        for _ in 0..PAGES_MAX {
            let mut query = vec![("prefix", prefix)];
            query.extend_from_slice(options);
            query.extend(position.iter().map(|(name, value)| (*name, value.as_str())));
            let answer = self.send(&Call::get(PAGE_BYTES_MAX), "", &query)?;
            // Gateways to file systems answer so if the prefix is no folder.
            if position.is_empty() && is_missing(&answer) {
                return Ok(());
            }
            let body = self.succeed(answer, "list", prefix)?;
            let page =
                Page::parse(&body).ok_or_else(|| self.server.nonsense("a listing that is not S3's"))?;
            let next = page.next.clone();
            if !visit(page)? || next.is_empty() {
                return Ok(());
            }
            if next == position {
                break;
            }
            position = next;
        }
        Err(self.server.nonsense("a listing that does not end"))
    }

    /// Lists the current objects, and collects the items that `select` extracts from each page.
    fn collect<T>(
        &self,
        prefix: &str,
        options: &[(&str, &str)],
        select: impl Fn(Page) -> Vec<T>,
    ) -> Result<Vec<T>, ApiError> {
        let mut all = Vec::new();
        self.pages(
            prefix,
            &[options, &[("list-type", "2")][..]].concat(),
            Vec::new(),
            |page| {
                all.extend(select(page));
                if all.len() > ENTRIES_MAX {
                    return Err(self
                        .server
                        .nonsense(&format!("a listing of more than {ENTRIES_MAX} files")));
                }
                Ok(true)
            },
        )?;
        Ok(all)
    }
}

impl Backend for S3 {
    fn create(&self, _repository: &str) -> Result<(), ApiError> {
        Ok(())
    }

    fn put(&self, repository: &str, kind: FileKind, name: &str, content: Vec<u8>) -> Result<(), ApiError> {
        let is_locked = kind != FileKind::Lock && !repository.starts_with(CHECKS);
        self.write(&self.key(repository, kind, name), content, is_locked)
    }

    fn get(
        &self,
        repository: &str,
        kind: FileKind,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ApiError> {
        let key = self.key(repository, kind, name);
        self.content(self.send(&Call::get_file(kind, &range), &key, &[])?, &key, &range)
    }

    fn list(&self, repository: &str, kind: FileKind) -> Result<Vec<ListedFile>, ApiError> {
        let prefix = format!("{}{repository}/{}/", self.prefix, layout::entry(kind));
        self.collect(&prefix, &[], |page| {
            let files = page.objects.into_iter().filter_map(|object| {
                let name = object
                    .key
                    .rsplit('/')
                    .next()
                    .filter(|name| layout::is_hash(name))?;
                (object.key == self.key(repository, kind, name)).then(|| ListedFile {
                    name: name.to_owned(),
                    bytes: object.bytes,
                })
            });
            files.collect()
        })
    }

    fn delete(&self, repository: &str, kind: FileKind, name: &str) -> Result<(), ApiError> {
        let key = self.key(repository, kind, name);
        match self.send(&Call::new(Method::DELETE), &key, &[])? {
            answer if is_missing(&answer) => Ok(()),
            answer => self.succeed(answer, "delete", &key).map(drop),
        }
    }

    fn folders(&self, prefix: &str) -> Result<Option<Vec<String>>, ApiError> {
        let prefix = format!("{}{prefix}", self.prefix);
        self.collect(&prefix, &[("delimiter", "/")], |page| {
            let names = page
                .folders
                .iter()
                .filter_map(|folder| folder.strip_prefix(&prefix)?.strip_suffix('/'));
            names
                .filter(|name| layout::is_component(name))
                .map(str::to_owned)
                .collect()
        })
        .map(Some)
    }
}
