//! Rules for resuming an image download after a broken connection (RFC 9110 §13.1.5 and §14). Without IO: the requests
//! are made by `drover-http`.
//!
//! The bytes so far are already on the hosts, so a download cannot start over. It continues only with the rest of the same
//! file. Errors complete the sentence "the server …".

use std::time::Duration;

use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, DATE, ETAG, HeaderName, IF_RANGE, LAST_MODIFIED, RANGE};
use hyper::{HeaderMap, StatusCode};

/// How long a server may send nothing before its connection counts as broken.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// While the server is silent, the import gets an empty piece at this interval, so that controller and hosts keep waiting.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The error message for a rejected redirect from HTTPS to HTTP.
pub const DOWNGRADE: &str = "redirected from https to http, where the file could be altered";
/// Backoff before consecutive retries that receive no data, in seconds.
const PAUSES_S: [u64; 6] = [0, 1, 2, 4, 8, 15];

/// Why a request ended before the end of the file.
#[derive(Debug, PartialEq, Eq)]
pub enum Interruption {
    /// Another attempt may succeed.
    Transient(String),
    /// The download has failed.
    Permanent(String),
}

impl Interruption {
    /// The interruption for a server that has sent nothing for [`STALL_TIMEOUT`].
    pub fn stalled() -> Self {
        Self::Transient(format!("sent nothing for {} s", STALL_TIMEOUT.as_secs()))
    }

    /// The interruption for a truncated response.
    pub fn cut_off() -> Self {
        Self::Transient("closed the connection before the end of the file".to_owned())
    }
}

/// The state of one download, over all its requests.
#[derive(Debug, Default)]
pub struct Progress {
    received: u64,
    total: Option<u64>,
    /// The header that identifies this version of the file.
    validator: Option<(HeaderName, String)>,
    failures: usize,
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The header that identifies the file's version. Skips weak ETags and dates of the current second as unreliable.
fn validator_of(headers: &HeaderMap) -> Option<(HeaderName, String)> {
    if let Some(tag) = text(headers, &ETAG).filter(|tag| tag.starts_with('"')) {
        return Some((ETAG, tag.to_owned()));
    }
    let now = text(headers, &DATE)?;
    let date = text(headers, &LAST_MODIFIED).filter(|date| *date != now)?;
    Some((LAST_MODIFIED, date.to_owned()))
}

/// The first byte and the file's size in `bytes 5-9/10`.
fn range_of(headers: &HeaderMap) -> Option<(u64, u64)> {
    let (first, rest) = text(headers, &CONTENT_RANGE)?
        .strip_prefix("bytes ")?
        .split_once('-')?;
    Some((first.parse().ok()?, rest.split_once('/')?.1.parse().ok()?))
}

impl Progress {
    /// The size of the file in bytes, if the server has announced it.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    /// The additional headers of the next request.
    pub fn request_headers(&self) -> Vec<(HeaderName, String)> {
        match &self.validator {
            Some((_, version)) if self.received > 0 => vec![
                (RANGE, format!("bytes={}-", self.received)),
                (IF_RANGE, version.clone()),
            ],
            _ => Vec::new(),
        }
    }

    /// Checks the response that follows all redirects.
    ///
    /// # Errors
    /// Fails if the response body does not continue the bytes already received.
    pub fn on_response(&mut self, status: StatusCode, headers: &HeaderMap) -> Result<(), Interruption> {
        let failed = |problem: &str| Err(Interruption::Permanent(problem.to_owned()));
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(Interruption::Transient(format!("returned {status}")));
        }
        if self.received == 0 && status == StatusCode::OK {
            self.total = text(headers, &CONTENT_LENGTH).and_then(|length| length.parse().ok());
            self.validator = validator_of(headers);
            return Ok(());
        }
        if self.received == 0 || !status.is_success() {
            return failed(&format!("returned {status}"));
        }
        let range = range_of(headers).filter(|_| status == StatusCode::PARTIAL_CONTENT);
        // A server that honours `If-Range` may omit the date; a server that ignores `If-Range` sends the date.
        let differs = |(name, version): &(_, String)| text(headers, name).is_some_and(|now| now != version);
        let is_resized = range
            .zip(self.total)
            .is_some_and(|((_, now), before)| now != before);
        if is_resized || self.validator.as_ref().is_some_and(differs) {
            return failed("has changed the file during the download; try again");
        }
        let Some((_, total)) = range.filter(|(first, _)| *first == self.received) else {
            return failed("lost the connection, and does not support resuming; try again");
        };
        self.total = Some(total);
        Ok(())
    }

    /// Counts bytes of the body.
    pub fn on_data(&mut self, bytes: usize) {
        self.received += bytes as u64;
        self.failures = 0;
    }

    /// Handles the normal end of the response body.
    ///
    /// # Errors
    /// Fails if the received size differs from the announced size.
    pub fn on_end(&self) -> Result<(), Interruption> {
        match self.total {
            Some(total) if self.received < total => Err(Interruption::cut_off()),
            Some(total) if self.received > total => Err(Interruption::Permanent(format!(
                "sent more than the {total} bytes of the file"
            ))),
            _ => Ok(()),
        }
    }

    /// The pause before the next request.
    ///
    /// # Errors
    /// Returns the reason if the download cannot be retried.
    pub fn on_interruption(&mut self, interruption: Interruption) -> Result<Duration, String> {
        let problem = match interruption {
            Interruption::Transient(problem) if self.validator.is_some() => problem,
            Interruption::Transient(problem) if self.received > 0 => {
                return Err(format!(
                    "{problem}, and sent no ETag or Last-Modified by which to resume"
                ));
            }
            Interruption::Transient(problem) | Interruption::Permanent(problem) => return Err(problem),
        };
        let Some(pause_s) = PAUSES_S.get(self.failures) else {
            return Err(format!(
                "{problem}; {} attempts to resume have failed",
                PAUSES_S.len()
            ));
        };
        self.failures += 1;
        Ok(Duration::from_secs(*pause_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A download that has received 4 of 10 bytes.
    fn begun() -> Progress {
        Progress {
            received: 4,
            total: Some(10),
            validator: Some((ETAG, "\"a\"".to_owned())),
            failures: 0,
        }
    }

    #[test]
    fn download_retries_without_progress_are_limited() {
        let mut progress = begun();
        for _ in 0..2 {
            let attempts = (0..100).take_while(|_| progress.on_interruption(Interruption::stalled()).is_ok());
            assert_eq!(attempts.count(), PAUSES_S.len());
            progress.on_data(1);
        }
    }

    #[test]
    fn resume_accepts_only_the_exact_remaining_range() {
        let numbers = ["", "*", "-4", "3", "4", "5", "10", "11", "99999999999999999999"];
        for (first, total) in numbers
            .iter()
            .flat_map(|first| numbers.map(|total| (*first, total)))
        {
            let headers =
                HeaderMap::from_iter([(CONTENT_RANGE, format!("bytes {first}-9/{total}").parse().unwrap())]);
            let accepted = begun().on_response(StatusCode::PARTIAL_CONTENT, &headers).is_ok();
            assert_eq!(accepted, (first, total) == ("4", "10"), "{headers:?}");
        }
    }
}
