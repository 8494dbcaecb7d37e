//! Switches one host off or on, and verifies the result.
//!
//! A slow BMC may execute `ForceOff` after its caller has given up or has lost the leadership. The host cannot return
//! while its power order is open, so the order stays open until no such command can take effect any more.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::BmcSystem;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::driver::{Bmc, BmcError, Power, REQUEST_TIMEOUT, Reset};
use super::evidence::{CACHE_TIME, Evidence, POWER_CUT_TIME};

/// Time after which a BMC's first response is not requested again. Failover of VMs without storage fencing is delayed meanwhile.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take from the response to the first command until the BMC reports "off".
const OFF_TIMEOUT: Duration = Duration::from_secs(60);
/// iDRAC and iLO refuse `On` for up to a minute after a power-off, and may then report the old state for 30 s.
const ON_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between two reads of the power state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two commands.
const COMMAND_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum age of the confirmation with which `ForceOff` is sent.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(5);
/// Time from its confirmation after which an unanswered `ForceOff` is assumed to be lost.
const COMMAND_LIFETIME: Duration = CONFIRMATION_AGE_MAX.saturating_add(REQUEST_TIMEOUT);

/// The cluster's side of one power order.
#[tonic::async_trait]
pub(super) trait Order: Sync {
    /// Number of refused logins that end the order.
    fn refusals_max(&self) -> u32;

    /// The earliest time at which the password may be sent.
    fn next_login(&self) -> Instant;

    async fn on_refusal(&self);

    /// Fails if the order is obsolete.
    fn check_wanted(&self) -> Result<(), ApiError>;

    /// Takes the system of a successful reading, and fails unless it is the host's.
    async fn verify(&self, system: Option<BmcSystem>) -> Result<(), ApiError>;
}

/// Executes one power order.
pub(super) struct Switch<'a> {
    bmc: Box<dyn Bmc>,
    order: &'a dyn Order,
    refusals_left: u32,
    /// The zero of [`Self::clock`].
    origin: Instant,
    /// Until when an unanswered `ForceOff` may take effect.
    unanswered_until: Instant,
    /// The same for an accepted one whose effect has not been seen.
    accepted_until: Instant,
}

impl<'a> Switch<'a> {
    pub(super) fn new(bmc: Box<dyn Bmc>, order: &'a dyn Order) -> Self {
        let now = Instant::now();
        Self {
            bmc,
            order,
            refusals_left: order.refusals_max(),
            origin: now,
            unanswered_until: now,
            accepted_until: now,
        }
    }

    /// Notes that an earlier attempt at this order, perhaps by another leader, may just have sent `ForceOff`.
    pub(super) fn expect_late_command(&mut self) {
        self.unanswered_until = Instant::now() + COMMAND_LIFETIME;
    }

    /// Waits until the order may end.
    pub(super) async fn await_late_commands(&self) {
        sleep_until(self.unanswered_until.max(self.accepted_until)).await;
    }

    /// The time for deadlines. It stops during the wait after a refused login.
    fn clock(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Counts a refused login. Fails if it ends the order.
    async fn count_refusal(&mut self, error: &BmcError) -> Result<(), ApiError> {
        if !matches!(error, BmcError::LoginRejected(_)) {
            return Ok(());
        }
        self.order.on_refusal().await;
        self.refusals_left = self.refusals_left.saturating_sub(1);
        if self.refusals_left == 0 {
            return Err(error.clone().into());
        }
        Ok(())
    }

    /// Reads the power state, and verifies that it is the host's. The outer error ends the order; the inner one may pass.
    async fn read(&mut self) -> Result<Result<Power, BmcError>, ApiError> {
        let wait = self.order.next_login().saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            sleep(wait).await;
            self.origin += wait;
            self.order.check_wanted()?;
        }
        let reading = self.bmc.read().await;
        match reading {
            Ok((power, system)) => self.order.verify(system).await.map(|()| Ok(power)),
            Err(error) => {
                self.count_refusal(&error).await?;
                Ok(Err(error))
            }
        }
    }

    /// Sends the command, and stores its result there. Fails only if that ends the order.
    async fn send(&mut self, command: &mut Command) -> Result<(), ApiError> {
        let result = timeout(REQUEST_TIMEOUT, self.bmc.reset(command.reset)).await;
        let unanswered = |_| {
            let (reset, seconds) = (command.reset, REQUEST_TIMEOUT.as_secs());
            Err(BmcError::NoAnswer(format!(
                "the BMC did not answer {reset:?} within {seconds} s"
            )))
        };
        let error = result.unwrap_or_else(unanswered).err();
        (command.due, command.error) = (Instant::now() + COMMAND_INTERVAL, error);
        match &command.error {
            Some(error) => self.count_refusal(error).await,
            None => Ok(()),
        }
    }

    pub(super) async fn first_reading(&mut self) -> Result<Power, ApiError> {
        let until = self.clock() + CONTACT_TIMEOUT;
        // A single lost request takes the whole time, so the first one is always repeated.
        let mut is_repeated = false;
        loop {
            match self.read().await? {
                Ok(power) => return Ok(power),
                Err(error) => pause_after(error, is_repeated && self.clock() >= until).await?,
            }
            is_repeated = true;
        }
    }

    /// Waits until the host is off; `first` is the initial power state. Calls `confirm` before each command, as a leader may
    /// have been replaced while it waited.
    pub(super) async fn switch_off<F: Future<Output = Result<(), ApiError>>>(
        &mut self,
        first: &Power,
        mut evidence: Evidence,
        confirm: impl Fn() -> F,
    ) -> Result<(), ApiError> {
        if drover_failpoints::seeded_bug("first-off-counts") && *first == Power::Off {
            return Ok(());
        }
        evidence.on_reading(self.clock(), first);
        let mut command = Command::new(Reset::ForceOff);
        self.force_off(&mut command, &mut evidence, confirm()).await?;
        let began = self.clock();
        let (mut until, mut has_failed) = (began + OFF_TIMEOUT, false);
        loop {
            let asked_at = self.clock();
            let (error, is_late) = match self.read().await? {
                Ok(power) if evidence.on_reading(asked_at, &power) => {
                    self.accepted_until = Instant::now();
                    return Ok(());
                }
                Ok(power) => {
                    // The failure discarded the evidence, so extend the deadline to collect it again.
                    if std::mem::take(&mut has_failed) {
                        let needed = self.clock() + CACHE_TIME + COMMAND_INTERVAL * 2;
                        until = needed.clamp(until, began + OFF_TIMEOUT * 2);
                    }
                    // A slow response may show the state at the time of the request.
                    (command.not_done(&power), asked_at >= until)
                }
                Err(error) => {
                    evidence.on_failure();
                    has_failed = true;
                    (error, self.clock() >= until)
                }
            };
            pause_after(error, is_late).await?;
            // After a failed reading, another machine may have the address. The next reading verifies it.
            if !has_failed && evidence.needs_command() && command.is_due() {
                self.force_off(&mut command, &mut evidence, confirm()).await?;
            }
        }
    }

    async fn force_off(
        &mut self,
        command: &mut Command,
        evidence: &mut Evidence,
        confirmation: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<(), ApiError> {
        let asked = Instant::now();
        confirmation.await?;
        // This controller may have been paused. The command stays due.
        if asked.elapsed() > CONFIRMATION_AGE_MAX {
            return Ok(());
        }
        self.send(command).await?;
        match &command.error {
            None => {
                self.accepted_until = Instant::now() + POWER_CUT_TIME;
                evidence.on_accepted(self.clock());
            }
            Some(BmcError::Refused(_)) => evidence.on_refused(self.clock()),
            Some(BmcError::NoAnswer(_)) => {
                self.unanswered_until = asked + COMMAND_LIFETIME;
                evidence.on_failure();
            }
            Some(_) => evidence.on_failure(),
        }
        Ok(())
    }

    /// Returns when the host is not off any more. A previous leader may have switched it on already.
    pub(super) async fn switch_on(&mut self) -> Result<(), ApiError> {
        let until = self.clock() + ON_TIMEOUT;
        let mut command = Command::new(Reset::On);
        loop {
            let asked_at = self.clock();
            let error = match self.read().await? {
                Ok(Power::Other(_)) => return Ok(()),
                Ok(Power::Off) => {
                    if command.is_due() {
                        self.send(&mut command).await?;
                    }
                    command.not_done(&Power::Off)
                }
                Err(error) => error,
            };
            pause_after(error, asked_at >= until).await?;
        }
    }
}

/// Sleeps before a retry, or returns `error` if it is too late for one. Refused logins are limited by their number instead.
async fn pause_after(error: BmcError, is_late: bool) -> Result<(), BmcError> {
    if is_late && !matches!(error, BmcError::LoginRejected(_)) {
        return Err(error);
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}

/// A reset command with its retry state.
struct Command {
    reset: Reset,
    due: Instant,
    /// The error from the last attempt, if it failed.
    error: Option<BmcError>,
}

impl Command {
    fn new(reset: Reset) -> Self {
        Self {
            reset,
            due: Instant::now(),
            error: None,
        }
    }

    fn is_due(&self) -> bool {
        Instant::now() >= self.due
    }

    /// Why the command has had no effect so far.
    fn not_done(&self, power: &Power) -> BmcError {
        let state = match power {
            Power::Off => "Off",
            Power::Other(word) => word,
        };
        let unchanged = format!("the BMC reports {state:?} and has not confirmed {:?}", self.reset);
        BmcError::Other(self.error.as_ref().map_or(unchanged, ToString::to_string))
    }
}

#[cfg(test)]
mod tests;
