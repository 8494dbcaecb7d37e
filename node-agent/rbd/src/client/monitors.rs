//! Connects to Ceph, and sends commands to its monitors.

use std::ffi::{CString, c_char, c_int};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ptr::null_mut;
use std::time::Duration;

use super::{check, explained};
use crate::library::{Functions, Handle, functions};

/// Monitor connection timeout, in seconds. It is short, because a new attempt resets librados' backoff.
const CONNECT_TIMEOUT_S: &str = "4";
/// Largest answer to a command. The metadata of 10,000 OSDs take a third of this.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Longest value of an option that can be read.
const OPTION_BYTES_MAX: usize = 256;

/// The secret key of a Ceph user.
#[derive(Clone, Copy)]
pub enum Key<'a> {
    /// The path of a keyring.
    File(&'a str),
    /// The key in base64.
    Text(&'a str),
}

/// The answer to a command.
#[derive(Clone, Debug, Default)]
pub struct Reply {
    /// The error number, which is positive; 0 on success. `ETIMEDOUT` if Ceph has not answered.
    pub errno: i32,
    /// The command's output.
    pub output: Vec<u8>,
    /// Ceph's message for people; may be empty.
    pub status: String,
}

/// A connection to Ceph that needs no pool.
pub struct Monitors {
    ceph: &'static Functions,
    pub(super) cluster: Handle,
}

impl Monitors {
    /// Connects as `client.<user>`. `timeout` limits each later request, in whole seconds; zero means no limit.
    ///
    /// # Errors
    /// Each error states the problem and its remedy. The kind is `TimedOut` if Ceph has not answered.
    pub fn connect(conf: &str, user: &str, key: Key<'_>, timeout: Duration) -> io::Result<Self> {
        Self::connect_with(conf, user, key, timeout, |_| Ok(()))
    }

    /// [`Self::connect`] with further options, which `configure` sets.
    pub(super) fn connect_with(
        conf: &str,
        user: &str,
        key: Key<'_>,
        timeout: Duration,
        configure: impl FnOnce(&Self) -> io::Result<()>,
    ) -> io::Result<Self> {
        let monitors = Self::read_conf(conf, user)?;
        let (key_option, key_place) = match key {
            Key::File(path) => {
                check_readable(path)?;
                (("keyring", path), format!(" in {path}"))
            }
            Key::Text(key) => (("key", key), String::new()),
        };
        let timeout = timeout.as_secs().to_string();
        monitors.set_options([
            // Disable logging, because Ceph's messages about a malformed key quote it.
            ("log_file", ""),
            ("log_to_stderr", "false"),
            ("err_to_stderr", "false"),
            ("admin_socket", ""),
            key_option,
            ("client_mount_timeout", CONNECT_TIMEOUT_S),
            ("rados_mon_op_timeout", timeout.as_str()),
            ("rados_osd_op_timeout", timeout.as_str()),
        ])?;
        configure(&monitors)?;
        // SAFETY: the handle is valid.
        let connected = unsafe { (monitors.ceph.rados_connect)(monitors.cluster) };
        let Err(error) = check_connected(connected) else {
            return Ok(monitors);
        };
        let message = match error.kind() {
            ErrorKind::TimedOut => {
                format!("Ceph is unreachable; check the monitors in {conf} and the network")
            }
            _ => format!(
                "cannot log in to Ceph: {error}; check {conf}, and the key of client.{user}{key_place}"
            ),
        };
        Err(explained(&error, message))
    }

    /// Creates a handle that is not connected yet.
    fn read_conf(conf: &str, user: &str) -> io::Result<Self> {
        let ceph = functions()?;
        check_readable(conf)?;
        let (name, path) = (CString::new(format!("client.{user}"))?, CString::new(conf)?);
        let mut cluster = null_mut();
        // SAFETY: the strings are terminated.
        check(unsafe { (ceph.rados_create2)(&mut cluster, c"ceph".as_ptr(), name.as_ptr(), 0) })?;
        let monitors = Self { ceph, cluster };
        // SAFETY: the handle is valid, and the string is terminated.
        check(unsafe { (ceph.rados_conf_read_file)(cluster, path.as_ptr()) })
            .map_err(|error| io::Error::other(format!("{conf} is no Ceph configuration: {error}")))?;
        Ok(monitors)
    }

    pub(super) fn set_options<'a>(
        &self,
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> io::Result<()> {
        for (option, value) in options {
            let (name, value) = (CString::new(option)?, CString::new(value)?);
            // SAFETY: the handle is valid, and the strings are terminated.
            check(unsafe { (self.ceph.rados_conf_set)(self.cluster, name.as_ptr(), value.as_ptr()) })
                .map_err(|error| io::Error::other(format!("Ceph's option {option}: {error}")))?;
        }
        Ok(())
    }

    /// The value of an option in this client's configuration, including what the monitors set for it.
    pub fn option(&self, name: &str) -> io::Result<String> {
        let (name, mut value) = (CString::new(name)?, [0_u8; OPTION_BYTES_MAX]);
        // SAFETY: the handle is valid, the string is terminated, and the buffer has the given length.
        check(unsafe {
            (self.ceph.rados_conf_get)(
                self.cluster,
                name.as_ptr(),
                value.as_mut_ptr().cast(),
                value.len(),
            )
        })?;
        let text = value.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok(String::from_utf8_lossy(text).into_owned())
    }

    /// Sends a command. The monitors forward a manager's commands to the active manager.
    ///
    /// # Errors
    /// The answer is too large. Refusals and timeouts are in [`Reply::errno`].
    pub fn command(&self, command: &serde_json::Value) -> io::Result<Reply> {
        let command = CString::new(command.to_string())?;
        let (mut output, mut output_bytes) = (null_mut(), 0);
        let (mut status, mut status_bytes) = (null_mut(), 0);
        // SAFETY: one terminated command with an empty input. librados returns both buffers with their lengths.
        let (result, output, status) = unsafe {
            let result = (self.ceph.rados_mon_command)(
                self.cluster,
                &command.as_ptr(),
                1,
                c"".as_ptr(),
                0,
                &mut output,
                &mut output_bytes,
                &mut status,
                &mut status_bytes,
            );
            (
                result,
                self.take_buffer(output, output_bytes),
                self.take_buffer(status, status_bytes),
            )
        };
        Ok(Reply {
            errno: result.min(0).saturating_neg(),
            output: output?,
            status: String::from_utf8_lossy(&status?).into_owned(),
        })
    }

    /// Copies and frees a buffer.
    ///
    /// # Safety
    /// `buffer` must be null, or be a buffer of librados with `length` bytes that is not used again.
    unsafe fn take_buffer(&self, buffer: *mut c_char, length: usize) -> io::Result<Vec<u8>> {
        if buffer.is_null() {
            return Ok(Vec::new());
        }
        // SAFETY: the caller guarantees the length, and the bytes are copied before they are freed.
        let copy = unsafe {
            let bytes = std::slice::from_raw_parts(buffer.cast::<u8>(), length);
            let copy = (length <= ANSWER_BYTES_MAX).then(|| bytes.to_vec());
            (self.ceph.rados_buffer_free)(buffer);
            copy
        };
        copy.ok_or_else(|| io::Error::other(format!("Ceph's answer of {length} bytes is too large")))
    }
}

impl Drop for Monitors {
    fn drop(&mut self) {
        // SAFETY: the handle is released once. A pool destroys its I/O context first.
        unsafe { (self.ceph.rados_shutdown)(self.cluster) };
    }
}

/// Interprets the result of `rados_connect`.
fn check_connected(result: c_int) -> io::Result<()> {
    match check(result)? {
        0 => Ok(()),
        // After a slow login, librados can give up and return its internal value for "in progress".
        _ => Err(ErrorKind::TimedOut.into()),
    }
}

fn check_readable(path: &str) -> io::Result<()> {
    File::open(path).map(drop).map_err(|error| {
        io::Error::other(format!(
            "{path}: {error}; the agent's user must be able to read it"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_that_is_still_in_progress_has_timed_out() {
        let outcome = |result: c_int| check_connected(result).map_err(|error| error.kind());
        assert_eq!(outcome(0), Ok(()));
        assert_eq!(outcome(1), Err(ErrorKind::TimedOut));
        assert_eq!(outcome(-libc::EACCES), Err(ErrorKind::PermissionDenied));
    }
}
