//! Blocking requests to the server of a store, with deadlines and retries.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use drover_http::{Client, HttpError, Proxies, Session, trusting_pem};
use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use hyper::body::Bytes;
use hyper::header::{CONTENT_RANGE, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode};
use tokio::runtime::Runtime;
use url::Url;

use super::Title;
use super::backend::may_be_unreadable;
use super::interface::FileKind;

/// How long a request may move no byte. A transfer that makes progress has no time limit.
const STALL_MAX: Duration = Duration::from_secs(120);
/// The same for a server that has never answered.
const FIRST_STALL_MAX: Duration = Duration::from_secs(30);
/// How long a request is retried after its first failure. This outlasts the restart of a server.
pub(crate) const RETRY_TIME_MAX: Duration = Duration::from_secs(120);
/// Retry time for a server that has never answered, whose address is probably wrong.
const FIRST_RETRY_TIME_MAX: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Response size that is always allowed, enough for an error description.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// A request, apart from its URL.
#[derive(Default)]
pub(super) struct Call {
    pub(super) method: Method,
    /// The request headers, with lower-case names.
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Bytes,
    pub(super) answer_bytes_max: usize,
    /// Whether an I/O error of the server ends the call at once, with `backup_damaged`.
    reports_io_errors: bool,
}

impl Call {
    pub(super) fn new(method: Method) -> Self {
        Self {
            method,
            ..Self::default()
        }
    }

    /// A `GET` of at most `answer_bytes_max`.
    pub(super) fn get(answer_bytes_max: usize) -> Self {
        Self {
            answer_bytes_max,
            ..Self::default()
        }
    }

    /// A `GET` of a range that is not empty.
    pub(super) fn get_range(range: &Range<u64>) -> Self {
        Self::get((range.end - range.start) as usize)
            .header("range", format!("bytes={}-{}", range.start, range.end - 1))
    }

    /// Like [`Self::get_range`], with the errors of `Backend::get`.
    pub(super) fn get_file(kind: FileKind, range: &Range<u64>) -> Self {
        Self {
            reports_io_errors: may_be_unreadable(kind),
            ..Self::get_range(range)
        }
    }

    pub(super) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(super) fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }
}

pub(super) struct Server {
    pub(super) title: Title,
    session: Session,
    runtime: Runtime,
    has_answered: AtomicBool,
    retry_time: Duration,
    /// Recognises the protocol's own temporary failures.
    is_temporary: fn(&Response<Bytes>) -> bool,
}

impl Server {
    pub(super) fn new(
        access: &StoreAccess,
        retry_time: Duration,
        is_temporary: fn(&Response<Bytes>) -> bool,
    ) -> Result<Self, ApiError> {
        let title = Title::of(access);
        let pem = access.store.as_ref().map_or("", |store| &store.ca_pem);
        let tls = (!pem.is_empty())
            .then(|| trusting_pem(pem.as_bytes()))
            .transpose();
        let tls = tls.map_err(|error| {
            let problem = format!("has an unusable certificate: {error}");
            title.error(Code::InvalidArgument, problem).field("ca_pem")
        })?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        let runtime =
            runtime.map_err(|error| title.error(Code::Internal, format!("cannot be opened: {error}")))?;
        let proxies = Proxies::from_env();
        Ok(Self {
            title,
            session: Session::new(Client { tls, proxies }),
            runtime,
            has_answered: AtomicBool::new(false),
            retry_time,
            is_temporary,
        })
    }

    /// Sends `call`, and retries temporary failures. Returns the last response. Calls `url` for each attempt, because
    /// signed URLs expire.
    pub(super) fn send(&self, call: &Call, url: impl Fn() -> Url) -> Result<Response<Bytes>, ApiError> {
        let mut first_failure = None;
        let mut pause = PAUSE_MIN;
        let mut previous_refusal = None;
        loop {
            let outcome = self.attempt(call, &url());
            if call.reports_io_errors
                && let Some(symptom) = io_error(&outcome)
            {
                return Err(self.title.error(
                    Code::BackupDamaged,
                    format!("{symptom}; check the server's log and disks"),
                ));
            }
            let wished = match &outcome {
                Ok(answer) => {
                    self.has_answered.store(true, Ordering::Relaxed);
                    if !is_overloaded(answer.status()) && !(self.is_temporary)(answer) {
                        break outcome;
                    }
                    retry_after(answer)
                }
                Err(error) if is_permanent(error) => break outcome,
                Err(_) => None,
            };
            let has_answered = self.has_answered.load(Ordering::Relaxed);
            let patience = if has_answered {
                self.retry_time
            } else {
                FIRST_RETRY_TIME_MAX
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= patience {
                // A server that refuses an upload closes the connection, and that can destroy its answer.
                break match (outcome, previous_refusal) {
                    (Err(HttpError::Http(_)), Some(refusal)) => Ok(refusal),
                    (outcome, _) => outcome,
                };
            }
            previous_refusal = outcome.ok().filter(|answer| {
                !call.body.is_empty() && answer.status() == StatusCode::INTERNAL_SERVER_ERROR
            });
            // Add jitter, so that throttled hosts do not all retry at once.
            let percent = 50 + RandomState::new().hash_one(()) % 51;
            let jittered = pause * percent as u32 / 100;
            std::thread::sleep(
                jittered
                    .max(wished.unwrap_or_default())
                    .min(PAUSE_MAX)
                    .min(patience),
            );
            pause = (pause * 2).min(PAUSE_MAX);
        }
        .map_err(|error| {
            let (code, remedy) = match &error {
                HttpError::Request(_) => (Code::StoreRefused, "check its URL and credentials"),
                error if is_permanent(error) => (
                    Code::StoreRefused,
                    "check its URL, or give the store the certificate of its CA",
                ),
                _ => (
                    Code::StoreUnreachable,
                    "check its URL, the server and the network",
                ),
            };
            self.title.error(code, format!("{error}; {remedy}"))
        })
    }

    fn attempt(&self, call: &Call, url: &Url) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::builder().method(call.method.clone());
        for (name, value) in &call.headers {
            request = request.header(*name, value.as_str());
        }
        let request = request.body(call.body.clone());
        let request = request.map_err(|error| HttpError::Request(error.to_string()))?;
        let bytes_max = call.answer_bytes_max.max(ERROR_BYTES_MAX);
        let stall_max = if self.has_answered.load(Ordering::Relaxed) {
            STALL_MAX
        } else {
            FIRST_STALL_MAX
        };
        self.runtime.block_on(
            self.session
                .fetch_unless_stalled(url, request, bytes_max, stall_max),
        )
    }

    /// The error for an unexpected status. `detail` follows the status, and `task` completes "asked to …".
    pub(super) fn refusal(
        &self,
        status: StatusCode,
        detail: &str,
        task: &str,
        remedy: Option<(Code, &str)>,
    ) -> ApiError {
        let (code, remedy) = remedy.unwrap_or(match status.as_u16() {
            413 | 507 => (Code::StoreFull, "add space, or keep fewer backups"),
            401 | 403 => (Code::StoreRefused, "check its credentials and their permissions"),
            _ if is_overloaded(status) => (
                Code::StoreUnreachable,
                "check the server's log and free space, or lower the store's concurrency",
            ),
            _ => (Code::StoreRefused, "check its URL"),
        });
        self.title.error(
            code,
            format!("answered {status}{detail} when asked to {task}; {remedy}"),
        )
    }

    /// The error for a successful response with invalid content.
    pub(super) fn nonsense(&self, what: &str) -> ApiError {
        self.title
            .error(Code::StoreRefused, format!("sent {what}; check its URL"))
    }
}

/// The content in the answer to [`Call::get_range`]. Any other answer is returned as the error.
pub(super) fn content_of(answer: Response<Bytes>, range: &Range<u64>) -> Result<Vec<u8>, Response<Bytes>> {
    let is_part =
        answer.headers().contains_key(CONTENT_RANGE) || answer.body().len() as u64 == range.end - range.start;
    match answer.status() {
        StatusCode::PARTIAL_CONTENT => Ok(answer.into_body().into()),
        // `rclone serve s3` sends a range with this status.
        StatusCode::OK if is_part => Ok(answer.into_body().into()),
        // The server has ignored the range.
        StatusCode::OK => Ok(answer
            .body()
            .get(range.start as usize..)
            .unwrap_or_default()
            .to_vec()),
        StatusCode::RANGE_NOT_SATISFIABLE => Ok(Vec::new()),
        _ => Err(answer),
    }
}

/// The symptom, if the server may have failed to read a file. After it has sent the status, it can only end the response early.
fn io_error(outcome: &Result<Response<Bytes>, HttpError>) -> Option<String> {
    match outcome {
        Ok(answer) if answer.status() == StatusCode::INTERNAL_SERVER_ERROR => {
            Some(format!("answered {} when asked to read a file", answer.status()))
        }
        Err(error @ HttpError::Body(cause)) if !cause.contains("length limit") => Some(error.to_string()),
        _ => None,
    }
}

pub(super) fn is_overloaded(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 520..=599)
}

fn is_permanent(error: &HttpError) -> bool {
    match error {
        HttpError::Request(_) => true,
        HttpError::Tls(error) => error.kind() == ErrorKind::InvalidData,
        _ => false,
    }
}

fn retry_after(answer: &Response<Bytes>) -> Option<Duration> {
    let seconds = answer.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}
