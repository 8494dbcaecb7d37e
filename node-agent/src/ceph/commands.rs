//! Sends single commands to Ceph, and turns their answers into values or errors.

use std::io;

use drover_proto::{ApiError, Code};
use drover_rbd::{Monitors, Reply};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::formats::{self, Osd};

/// Why a command has no result.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) errno: i32,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(errno: i32, message: &str) -> Self {
        Self {
            errno,
            message: formats::printable(message),
        }
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        let code = match failure.errno {
            libc::EACCES | libc::EPERM => Code::CephDenied,
            _ => Code::CephUnavailable,
        };
        Self::new(code, failure.message)
    }
}

/// A connection that executes Ceph's commands.
pub(super) trait Commands {
    fn send(&self, command: &Value) -> io::Result<Reply>;

    /// Returns the output of the command `prefix`. `arguments` must be an object.
    fn run(&self, prefix: &str, mut arguments: Value) -> Result<Vec<u8>, Failure> {
        arguments["prefix"] = json!(prefix);
        arguments["format"] = json!("json");
        let failure = |errno: i32, why: &str| Failure::new(errno, &format!("`ceph {prefix}`: {why}"));
        let reply = self
            .send(&arguments)
            .map_err(|error| failure(libc::EIO, &error.to_string()))?;
        let why = match reply.errno {
            0 => return Ok(reply.output),
            libc::ETIMEDOUT => "no answer in time".to_owned(),
            errno if reply.status.is_empty() => io::Error::from_raw_os_error(errno).to_string(),
            _ => reply.status,
        };
        Err(failure(reply.errno, &why))
    }

    /// Like `run`, and parses the output.
    fn read<T: DeserializeOwned>(&self, prefix: &str, arguments: Value) -> Result<T, Failure> {
        formats::parse(&self.run(prefix, arguments)?).map_err(|error| {
            Failure::new(
                libc::EBADMSG,
                &format!("`ceph {prefix}`: unexpected output: {error}"),
            )
        })
    }
}

impl Commands for Monitors {
    fn send(&self, command: &Value) -> io::Result<Reply> {
        self.command(command)
    }
}

/// The arguments of a command that takes a list of OSDs.
pub(super) fn ids(osds: &[&Osd]) -> Value {
    let ids: Vec<String> = osds.iter().map(|osd| osd.number.to_string()).collect();
    json!({"ids": ids})
}
