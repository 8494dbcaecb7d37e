//! Tells systemd's watchdog that the agent works, so that it restarts an agent that hangs (`sd_notify`(3)).
//!
//! A task of the runtime sends the notifications, so they stop if the runtime hangs. They also stop while an attempt to send
//! a heartbeat is overdue. Missing answers and hung disks are ignored: a restart would fix neither. Nothing is overdue
//! before the first attempt, so the start may take any time.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use crate::util::clock::boottime_ns;

/// The environment variables by which systemd asks for notifications. Children must not inherit them.
pub const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];
/// Number of notifications per watchdog timeout, so that losing a few is harmless.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 6;
/// Allowed delay of a heartbeat attempt beyond its interval, in ms. It exceeds one attempt's timeout plus the retry
/// pause.
const ATTEMPT_MARGIN_MS: u64 = 5_000;

/// Deadline of the next heartbeat attempt, `CLOCK_BOOTTIME`. Global, because the watchdog covers the whole process.
static OVERDUE_NS: AtomicU64 = AtomicU64::new(u64::MAX);

/// Records an attempt to send a heartbeat. The next one is due in `heartbeat_ms`.
pub(crate) fn note_attempt(heartbeat_ms: u64) {
    let within_ns = heartbeat_ms
        .saturating_add(ATTEMPT_MARGIN_MS)
        .saturating_mul(1_000_000);
    OVERDUE_NS.store(boottime_ns().saturating_add(within_ns), Ordering::Relaxed);
}

/// The watchdog of this process.
pub struct Watchdog {
    socket: UnixDatagram,
    addr: SocketAddr,
    interval: Duration,
}

impl Watchdog {
    /// The watchdog that the values of [`VARIABLES`] describe; `None` if the unit has none.
    pub fn new([socket, timeout_us, pid]: [Option<OsString>; 3]) -> io::Result<Option<Self>> {
        let number = |value: &OsString| value.to_str()?.parse::<u64>().ok();
        let is_ours = pid.is_none_or(|pid| number(&pid) == Some(u64::from(std::process::id())));
        let timeout_us = timeout_us
            .as_ref()
            .and_then(number)
            .filter(|us| is_ours && *us > 0);
        let Some((path, timeout_us)) = socket.zip(timeout_us) else {
            return Ok(None);
        };
        let addr = match path.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&path)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Some(Self {
            socket,
            addr,
            interval: Duration::from_micros(timeout_us) / NOTIFICATIONS_PER_TIMEOUT,
        }))
    }

    /// Notifies systemd periodically, except while a heartbeat is overdue. Never returns.
    pub async fn run(self) {
        loop {
            if let Err(error) = self.notify_before(OVERDUE_NS.load(Ordering::Relaxed)) {
                tracing::warn!("systemd's watchdog was not notified: {error}");
            }
            sleep(self.interval).await;
        }
    }

    fn notify_before(&self, overdue_ns: u64) -> io::Result<()> {
        if boottime_ns() >= overdue_ns {
            return Err(io::Error::other("the heartbeat loop hangs"));
        }
        self.socket.send_to_addr(b"WATCHDOG=1", &self.addr).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watchdog(values: [Option<&str>; 3]) -> Option<Watchdog> {
        Watchdog::new(values.map(|value| value.map(OsString::from))).unwrap()
    }

    #[test]
    fn notifications_stop_while_a_heartbeat_is_overdue() {
        let name = format!("drover-watchdog-test-{}", std::process::id());
        let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let watchdog = watchdog([Some(&format!("@{name}")), Some("30000000"), None]).unwrap();
        assert_eq!(watchdog.interval, Duration::from_secs(5));
        let mut buffer = [0; 64];
        watchdog.notify_before(boottime_ns()).unwrap_err();
        assert_eq!(
            systemd.recv(&mut buffer).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        watchdog.notify_before(u64::MAX).unwrap();
        let length = systemd.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"WATCHDOG=1");
    }

    #[test]
    fn watchdog_is_enabled_only_if_systemd_requests_it() {
        let own = std::process::id().to_string();
        assert!(watchdog([Some("/notify"), Some("1000"), Some(&own)]).is_some());
        assert!(watchdog([Some("/notify"), Some("1000"), Some("0")]).is_none());
        assert!(watchdog([Some("/notify"), None, None]).is_none());
        assert!(watchdog([None, None, None]).is_none());
    }
}
