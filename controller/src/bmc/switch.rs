//! Switches one host off or on, and verifies the result.

use std::time::Duration;

use drover_proto::ApiError;
use tokio::time::{Instant, sleep};

use super::driver::{Bmc, BmcError, Power, Reset};
use super::evidence::{CACHE_TIME, Evidence};
use super::identity::Verifier;

/// Timeout for a BMC's first response. Failover of VMs without storage fencing is delayed meanwhile.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take from the first command until the BMC reports "off".
const OFF_TIMEOUT: Duration = Duration::from_secs(60);
/// iDRAC and iLO refuse `On` for up to a minute after a power-off, and may then report the old state for 30 s.
const ON_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between two reads of the power state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two commands.
const COMMAND_INTERVAL: Duration = Duration::from_secs(5);

/// Sleeps before a retry. Returns `error` if the deadline has passed or the credentials were rejected.
async fn pause_after(error: BmcError, until: Instant) -> Result<(), BmcError> {
    if matches!(error, BmcError::LoginRejected(_)) || Instant::now() >= until {
        return Err(error);
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}

/// Reads the power state, and verifies that it is the host's. The outer error ends the order; the inner one may pass.
async fn read(bmc: &dyn Bmc, verifier: &Verifier<'_>) -> Result<Result<Power, BmcError>, ApiError> {
    match bmc.read().await {
        Ok((power, system)) => verifier.verify(system).await.map(|()| Ok(power)),
        Err(error) => Ok(Err(error)),
    }
}

pub(super) async fn first_reading(bmc: &dyn Bmc, verifier: &Verifier<'_>) -> Result<Power, ApiError> {
    let until = Instant::now() + CONTACT_TIMEOUT;
    loop {
        match read(bmc, verifier).await? {
            Ok(power) => return Ok(power),
            Err(error) => pause_after(error, until).await?,
        }
    }
}

/// Waits until the host is off; `first` is the initial power state. Calls `confirm` before each command, as a leader may
/// have been replaced while it waited.
pub(super) async fn switch_off<F: Future<Output = Result<(), ApiError>>>(
    bmc: &dyn Bmc,
    verifier: &Verifier<'_>,
    first: &Power,
    mut evidence: Evidence,
    confirm: impl Fn() -> F,
) -> Result<(), ApiError> {
    if drover_failpoints::seeded_bug("first-off-counts") && *first == Power::Off {
        return Ok(());
    }
    let began = Instant::now();
    let (mut until, mut has_failed) = (began + OFF_TIMEOUT, false);
    evidence.on_reading(Duration::ZERO, first);
    let mut command = Command::new(bmc, Reset::ForceOff);
    loop {
        // After a failed reading, another machine may have the address. The next reading verifies it.
        if !has_failed && evidence.needs_command() && command.is_due() {
            confirm().await?;
            match command.send().await {
                Ok(()) => evidence.on_accepted(began.elapsed()),
                Err(BmcError::Refused(_)) => evidence.on_refused(began.elapsed()),
                Err(_) => evidence.on_failure(),
            }
        }
        let asked_at = began.elapsed();
        let error = match read(bmc, verifier).await? {
            Ok(power) if evidence.on_reading(asked_at, &power) => return Ok(()),
            Ok(power) => {
                // The failure discarded the evidence, so extend the deadline to collect it again.
                if std::mem::take(&mut has_failed) {
                    let needed = Instant::now() + CACHE_TIME + COMMAND_INTERVAL * 2;
                    until = needed.clamp(until, began + OFF_TIMEOUT * 2);
                }
                command.not_done(&power)
            }
            Err(error) => {
                evidence.on_failure();
                has_failed = true;
                error
            }
        };
        pause_after(error, until).await?;
    }
}

/// Returns when the host is not off any more. A previous leader may have switched it on already.
pub(super) async fn switch_on(bmc: &dyn Bmc, verifier: &Verifier<'_>) -> Result<(), ApiError> {
    let until = Instant::now() + ON_TIMEOUT;
    let mut command = Command::new(bmc, Reset::On);
    loop {
        let error = match read(bmc, verifier).await? {
            Ok(Power::Other(_)) => return Ok(()),
            Ok(Power::Off) => {
                if command.is_due() {
                    // `send` stores the error, and `not_done` returns it.
                    let _ = command.send().await;
                }
                command.not_done(&Power::Off)
            }
            Err(error) => error,
        };
        pause_after(error, until).await?;
    }
}

/// A reset command with its retry state.
struct Command<'a> {
    bmc: &'a dyn Bmc,
    reset: Reset,
    due: Instant,
    /// The error from the last attempt, if it failed.
    error: Option<BmcError>,
}

impl<'a> Command<'a> {
    fn new(bmc: &'a dyn Bmc, reset: Reset) -> Self {
        Self {
            bmc,
            reset,
            due: Instant::now(),
            error: None,
        }
    }

    fn is_due(&self) -> bool {
        Instant::now() >= self.due
    }

    async fn send(&mut self) -> Result<(), BmcError> {
        let result = self.bmc.reset(self.reset).await;
        (self.due, self.error) = (Instant::now() + COMMAND_INTERVAL, result.clone().err());
        result
    }

    /// Why the command has had no effect so far.
    fn not_done(&self, power: &Power) -> BmcError {
        let state = match power {
            Power::Off => "Off",
            Power::Other(word) => word,
        };
        let unchanged = format!("the BMC reports {state:?} and has not confirmed {:?}", self.reset);
        self.error.clone().unwrap_or(BmcError::Other(unchanged))
    }
}
