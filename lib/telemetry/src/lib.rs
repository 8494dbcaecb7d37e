//! Logging for all daemons: to standard error and without colours, because the log ends up in a file or journal.
//!
//! | variable | meaning | default |
//! | --- | --- | --- |
//! | `DROVER_LOG` | filter, for example `info` or `warn,drover_vmm=debug` | the filter passed to [`init`] |
//! | `DROVER_LOG_FORMAT` | `text` or `json` | `text` |
//!
//! Invalid values are refused at the start, because otherwise the mistake would be noticed only when somebody needs the log.
//!
//! If a line cannot be written, for example because the disk is full, it is lost and the daemon continues.
//!
//! This crate does not collect metrics, and does not write or rotate files.

mod record;
mod relay;

use std::env::{self, VarError};
use std::io::{self, Write};
use std::sync::OnceLock;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use self::relay::Relay;

/// The variable with the filter.
pub const FILTER: &str = "DROVER_LOG";
/// The variable with the format.
pub const FORMAT: &str = "DROVER_LOG_FORMAT";

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Invalid filter.
    #[error("invalid {FILTER} {value:?}: {problem}; expected level or target=level, separated by commas")]
    Filter {
        /// The invalid value.
        value: String,
        /// The parser's error.
        problem: ParseError,
    },
    /// Unknown format.
    #[error("invalid {FORMAT} {value:?}, expected json or text")]
    Format {
        /// The invalid value.
        value: String,
    },
    /// The value is not valid UTF-8.
    #[error("{name} is not UTF-8")]
    NotText {
        /// The variable's name.
        name: &'static str,
    },
    /// Logging is already set up in this process.
    #[error("the log is set up already")]
    Twice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Text,
    Json,
}

/// Sets up logging. Call it once, before anything is logged.
pub fn init(default_filter: &str) -> Result<(), LogError> {
    let filter = filter(
        text_of(FILTER, env::var(FILTER))?
            .as_deref()
            .unwrap_or(default_filter),
    )?;
    let format = format(text_of(FORMAT, env::var(FORMAT))?.as_deref())?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || Output(format))
        // An error message would also go to standard error, and panic if the disk is full; a daemon must not end because of
        // its log.
        .log_internal_errors(false)
        .with_ansi(false);
    match format {
        Format::Text => log.try_init(),
        Format::Json => log.json().try_init(),
    }
    .map_err(|_| LogError::Twice)
}

/// Set once a thread runs [`write_forever`].
static RELAY: OnceLock<Relay> = OnceLock::new();

/// Makes the calling thread write the log. From then on, a hung disk or journal does not block the threads that log.
pub fn write_forever() {
    let relay = RELAY.get_or_init(Relay::default);
    loop {
        relay.write_next(&mut io::stderr());
    }
}

/// Standard error, directly or through the relay. Each write is one whole record.
struct Output(Format);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = record::line(bytes, self.0);
        match RELAY.get() {
            Some(relay) => relay.add(line.as_bytes()),
            None => io::stderr().write_all(line.as_bytes())?,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The value of a variable; `None` if it is unset or empty.
fn text_of(name: &'static str, value: Result<String, VarError>) -> Result<Option<String>, LogError> {
    match value {
        Ok(text) => Ok(Some(text).filter(|text| !text.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(LogError::NotText { name }),
    }
}

fn filter(text: &str) -> Result<EnvFilter, LogError> {
    EnvFilter::try_new(text).map_err(|problem| LogError::Filter {
        value: text.to_owned(),
        problem,
    })
}

fn format(text: Option<&str>) -> Result<Format, LogError> {
    match text {
        None | Some("text") => Ok(Format::Text),
        Some("json") => Ok(Format::Json),
        Some(other) => Err(LogError::Format {
            value: other.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn a_filter_that_is_none_is_refused_by_name_and_value() {
        assert!(filter("info,openraft=warn").is_ok());
        let refused = filter("drover_vmm=loud").unwrap_err().to_string();
        assert!(
            refused.contains("DROVER_LOG") && refused.contains("drover_vmm=loud"),
            "{refused}"
        );
    }

    #[test]
    fn a_form_is_text_or_json_and_no_other() {
        assert_eq!(format(None).unwrap(), Format::Text);
        assert_eq!(format(Some("text")).unwrap(), Format::Text);
        assert_eq!(format(Some("json")).unwrap(), Format::Json);
        let refused = format(Some("JSON")).unwrap_err().to_string();
        assert_eq!(
            refused,
            r#"invalid DROVER_LOG_FORMAT "JSON", expected json or text"#
        );
    }

    #[test]
    fn an_empty_variable_counts_as_absent_and_one_that_is_no_text_is_refused() {
        assert_eq!(text_of(FILTER, Ok(String::new())).unwrap(), None);
        assert_eq!(text_of(FILTER, Err(VarError::NotPresent)).unwrap(), None);
        let bytes = OsString::from_vec(vec![0xff]);
        let refused = text_of(FILTER, Err(VarError::NotUnicode(bytes))).unwrap_err();
        assert_eq!(refused.to_string(), "DROVER_LOG is not UTF-8");
    }
}
