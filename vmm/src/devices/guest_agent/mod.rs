//! The host's side of qemu-guest-agent's protocol, as a state machine without IO. Source: QEMU Guest Agent Protocol
//! Reference.
//!
//! ```text
//!   Idle ──work──► Syncing ──the reply with its ID──► Awaiting a command's reply ──► the next command, or Idle
//!                     └──────────── no reply for 30 s ─────────┴──► Syncing with a new ID, or Idle
//! ```
//!
//! Replies do not name their command, and the stream may still hold those of an earlier VMM or of a command that timed
//! out. So every exchange begins with `guest-sync-delimited`, and has one command in progress at a time.
//!
//! **The thaw.** The agent never thaws by itself. From the moment a freeze is sent, the thaw is a duty that ends only when
//! the agent reports that nothing is frozen. It survives timeouts, restarts of the agent and resets of the device, and it
//! is part of the saved state.
//!
//! All times are running time of the guest, which [`GuestAgent::advance`] counts.

mod replies;

use drover_proto::v1::{GuestAgentSave, GuestAgentState, GuestInfo};

use self::replies::{DELIMITER, Line, Lines};

/// Time limit of a reply, ms. The hooks of a freeze may have to flush a database.
pub const REPLY_TIMEOUT_MS: u32 = 30_000;
/// Longest time for which file systems stay frozen on purpose, ms.
pub const FROZEN_MS_MAX: u32 = 10_000;
/// Time between a shutdown by the agent and the power button, ms. The agent does not reply if it succeeds.
pub const BUTTON_DELAY_MS: u32 = 5_000;
/// A younger report is not fetched again, ms. This bounds the load that viewers put on a guest.
const REPORT_FRESH_MS: u32 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Os,
    Addresses,
    Filesystems,
    Freeze,
    Thaw,
    FreezeStatus,
    Shutdown,
}

impl Command {
    fn name(self) -> &'static str {
        match self {
            Self::Os => "guest-get-osinfo",
            Self::Addresses => "guest-network-get-interfaces",
            Self::Filesystems => "guest-get-fsinfo",
            Self::Freeze => "guest-fsfreeze-freeze",
            Self::Thaw => "guest-fsfreeze-thaw",
            Self::FreezeStatus => "guest-fsfreeze-status",
            Self::Shutdown => "guest-shutdown",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Exchange {
    #[default]
    Idle,
    Syncing,
    Awaiting(Command),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Freeze {
    #[default]
    Thawed,
    /// A snapshot waits, and nothing was sent yet.
    Wanted,
    Sent,
    Held {
        left_ms: u32,
    },
    MustThaw,
}

#[derive(Clone, Copy, Debug)]
struct Shutdown {
    is_sent: bool,
    button_in_ms: u32,
}

/// The progress of [`GuestAgent::begin_freeze`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FreezeProgress {
    /// The agent has not answered yet.
    Waiting,
    /// The file systems are frozen, and have been since the agent's answer.
    Frozen,
    /// They are not frozen, for this reason.
    Failed(String),
}

/// The VMM's conversation with the agent of its guest.
#[derive(Debug, Default)]
pub struct GuestAgent {
    is_open: bool,
    /// An agent has answered since the port was opened, and does not hang. Firmware opens the port too.
    is_connected: bool,
    was_connected: bool,
    sync_id: u32,
    exchange: Exchange,
    /// Time since the last request was sent.
    waited_ms: u32,
    /// The rest of the last request, which the guest has not received yet.
    output: Vec<u8>,
    lines: Lines,
    freeze: Freeze,
    freeze_failure: String,
    /// A thaw has failed; the next one waits for [`Self::advance`].
    is_thaw_delayed: bool,
    /// A thaw was not answered in time. It may have worked, and another one would run the guest's slow hook again.
    is_thaw_unanswered: bool,
    shutdown: Option<Shutdown>,
    /// The next query of a report that is being fetched.
    query: Option<Command>,
    report: GuestInfo,
    report_age_ms: Option<u32>,
}

impl GuestAgent {
    /// The agent of a saved VM. A freeze that was in progress becomes a thaw.
    pub fn saved(save: &GuestAgentSave) -> Self {
        let mut agent = Self {
            is_open: save.port_open,
            is_connected: save.port_open && save.connected,
            was_connected: save.connected,
            sync_id: save.sync_id,
            freeze: if save.must_thaw {
                Freeze::MustThaw
            } else {
                Freeze::Thawed
            },
            shutdown: save.button_in_ms.map(|ms| Shutdown {
                is_sent: save.shutdown_sent,
                button_in_ms: ms.min(REPLY_TIMEOUT_MS),
            }),
            ..Self::default()
        };
        agent.start_exchange();
        agent
    }

    /// Its saved state, without the report and the exchange in progress.
    pub fn save(&self) -> GuestAgentSave {
        GuestAgentSave {
            port_open: self.is_open,
            connected: self.is_connected,
            sync_id: self.sync_id,
            must_thaw: self.may_be_frozen(),
            button_in_ms: self.shutdown.map(|shutdown| shutdown.button_in_ms),
            shutdown_sent: self.shutdown.is_some_and(|shutdown| shutdown.is_sent),
        }
    }

    /// Whether an agent has answered since the port was opened.
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Whether an agent was ever connected to this VMM, even if it hangs or has ended.
    pub(crate) fn was_connected(&self) -> bool {
        self.was_connected
    }

    fn may_be_frozen(&self) -> bool {
        !matches!(self.freeze, Freeze::Thawed | Freeze::Wanted)
    }

    /// The guest has opened or closed the port. A reset of the device closes it.
    pub fn set_open(&mut self, is_open: bool) {
        if is_open == self.is_open {
            return;
        }
        self.give_up_freeze("the guest agent has disconnected");
        *self = Self {
            is_open,
            was_connected: self.was_connected,
            sync_id: self.sync_id,
            freeze: self.freeze,
            freeze_failure: std::mem::take(&mut self.freeze_failure),
            shutdown: self.shutdown,
            ..Self::default()
        };
        self.start_exchange();
    }

    /// Whether there are bytes for the guest.
    pub fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Removes and returns at most `max` bytes for the guest.
    pub fn take_output(&mut self, max: usize) -> Vec<u8> {
        let count = max.min(self.output.len());
        self.output.drain(..count).collect()
    }

    /// Processes bytes from the guest.
    pub fn receive(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if self.exchange == Exchange::Idle {
                return;
            }
            if let Some(line) = self.lines.push(byte) {
                self.on_line(&line);
            }
        }
    }

    /// The guest has run for `ms` more. Returns whether to press the power button now.
    pub fn advance(&mut self, ms: u32) -> bool {
        self.report_age_ms = self.report_age_ms.map(|age_ms| age_ms.saturating_add(ms));
        self.waited_ms = self.waited_ms.saturating_add(ms);
        self.is_thaw_delayed = false;
        if let Freeze::Held { left_ms } = &mut self.freeze {
            *left_ms = left_ms.saturating_sub(ms);
        }
        if self.freeze == (Freeze::Held { left_ms: 0 }) {
            self.give_up_freeze("the disks were not ready before the time limit of the freeze");
        }
        if self.exchange != Exchange::Idle && self.waited_ms >= REPLY_TIMEOUT_MS {
            self.give_up_freeze("the guest agent did not answer in time");
            self.is_thaw_unanswered |= self.exchange == Exchange::Awaiting(Command::Thaw);
            // Nobody waits for a hung agent until it has answered again. A frozen guest is still shown as frozen.
            self.is_connected &= self.may_be_frozen();
            (self.exchange, self.query) = (Exchange::Idle, None);
        }
        let pressed = self.shutdown.take_if(|shutdown| {
            shutdown.button_in_ms = shutdown.button_in_ms.saturating_sub(ms);
            shutdown.button_in_ms == 0
        });
        self.start_exchange();
        pressed.is_some()
    }

    /// Asks the agent for a new report, unless the last one is fresh.
    pub fn refresh(&mut self) {
        let is_fresh = self.report_age_ms.is_some_and(|age_ms| age_ms < REPORT_FRESH_MS);
        if self.is_connected && !is_fresh && self.query.is_none() {
            self.query = Some(Command::Os);
            self.start_exchange();
        }
    }

    /// Whether a new report is worth waiting for.
    pub fn is_refreshing(&self) -> bool {
        self.query.is_some() && self.freeze == Freeze::Thawed
    }

    /// The agent's state and its last report.
    pub fn info(&self) -> GuestInfo {
        let state = match (self.is_connected, self.may_be_frozen()) {
            (false, _) => GuestAgentState::NotConnected,
            (true, false) => GuestAgentState::Connected,
            (true, true) => GuestAgentState::Frozen,
        };
        GuestInfo {
            state: state.into(),
            age_s: self.report_age_ms.map(|age_ms| age_ms / 1000),
            ..self.report.clone()
        }
    }

    /// Thaws the guest, and asks the agent to shut it down. [`Self::advance`] then tells when to press the power button.
    /// False: the caller has to press it, because there is no agent or the agent was asked already.
    pub fn shut_down(&mut self) -> bool {
        if !self.is_connected || self.shutdown.is_some() {
            return false;
        }
        self.give_up_freeze("the guest is shutting down");
        // A frozen guest that gets the button might stop its agent before the thaw.
        let button_in_ms = match self.may_be_frozen() {
            true => REPLY_TIMEOUT_MS,
            false => BUTTON_DELAY_MS,
        };
        self.shutdown = Some(Shutdown {
            is_sent: false,
            button_in_ms,
        });
        self.start_exchange();
        true
    }

    /// Asks the agent to freeze the guest's file systems. An error is the reason why it cannot be asked.
    pub fn begin_freeze(&mut self) -> Result<(), &'static str> {
        if !self.is_connected {
            return Err("no guest agent is connected");
        }
        if self.shutdown.is_some() {
            return Err("the guest is shutting down");
        }
        if self.freeze != Freeze::Thawed {
            return Err("the guest agent has not confirmed the previous thaw");
        }
        self.freeze = Freeze::Wanted;
        self.start_exchange();
        Ok(())
    }

    /// Whether the thaw after a freeze is not confirmed yet.
    pub fn is_thawing(&self) -> bool {
        self.freeze == Freeze::MustThaw
    }

    /// The progress of the last freeze.
    pub fn freeze_progress(&self) -> FreezeProgress {
        match self.freeze {
            Freeze::Wanted | Freeze::Sent => FreezeProgress::Waiting,
            Freeze::Held { .. } => FreezeProgress::Frozen,
            Freeze::Thawed | Freeze::MustThaw => FreezeProgress::Failed(self.freeze_failure.clone()),
        }
    }

    /// Ends the last freeze, at any stage.
    pub fn end_freeze(&mut self) {
        self.give_up_freeze("the freeze was ended");
        self.start_exchange();
    }

    fn give_up_freeze(&mut self, reason: &str) {
        self.freeze = match self.freeze {
            Freeze::Thawed | Freeze::MustThaw => return,
            Freeze::Wanted => Freeze::Thawed,
            Freeze::Sent | Freeze::Held { .. } => Freeze::MustThaw,
        };
        reason.clone_into(&mut self.freeze_failure);
    }

    /// The most urgent command. A frozen agent refuses all but the thaw.
    fn next_command(&self) -> Option<Command> {
        match self.freeze {
            Freeze::MustThaw if self.is_thaw_unanswered => Some(Command::FreezeStatus),
            Freeze::MustThaw => (!self.is_thaw_delayed).then_some(Command::Thaw),
            Freeze::Sent | Freeze::Held { .. } => None,
            Freeze::Wanted => Some(Command::Freeze),
            Freeze::Thawed if self.shutdown.is_some_and(|shutdown| !shutdown.is_sent) => {
                Some(Command::Shutdown)
            }
            Freeze::Thawed => self.query,
        }
    }

    /// Begins an exchange, if there is work and none is in progress.
    fn start_exchange(&mut self) {
        let has_work = !self.is_connected || self.next_command().is_some();
        if !self.is_open || self.exchange != Exchange::Idle || !has_work {
            return;
        }
        self.sync_id = self.sync_id.wrapping_add(1);
        let request = format!(
            "{{\"execute\":\"guest-sync-delimited\",\"arguments\":{{\"id\":{}}}}}\n",
            self.sync_id
        );
        // The delimiter is not valid JSON, so the agent drops a request that it has received in part.
        self.output = [&[DELIMITER][..], request.as_bytes()].concat();
        (self.exchange, self.waited_ms) = (Exchange::Syncing, 0);
    }

    fn send(&mut self, command: Command) {
        self.output = format!("{{\"execute\":\"{}\"}}\n", command.name()).into_bytes();
        (self.exchange, self.waited_ms) = (Exchange::Awaiting(command), 0);
        match command {
            Command::Freeze => self.freeze = Freeze::Sent,
            Command::FreezeStatus => self.is_thaw_unanswered = false,
            Command::Shutdown => {
                self.shutdown = Some(Shutdown {
                    is_sent: true,
                    button_in_ms: BUTTON_DELAY_MS,
                });
            }
            _ => {}
        }
    }

    fn on_line(&mut self, line: &Line) {
        match self.exchange {
            Exchange::Syncing if line.is_sync(self.sync_id) => {
                (self.is_connected, self.was_connected) = (true, true)
            }
            Exchange::Idle | Exchange::Syncing => return,
            // A thaw can fail for some file systems, so only the status counts.
            Exchange::Awaiting(Command::Thaw) => return self.send(Command::FreezeStatus),
            Exchange::Awaiting(command) => self.on_reply(command, line),
        }
        match self.next_command() {
            Some(command) => self.send(command),
            None => self.exchange = Exchange::Idle,
        }
    }

    fn on_reply(&mut self, command: Command, line: &Line) {
        match command {
            Command::Os => (self.report.os, self.query) = (line.os(), Some(Command::Addresses)),
            Command::Addresses => {
                (self.report.addresses, self.query) = (line.addresses(), Some(Command::Filesystems));
            }
            Command::Filesystems => {
                self.report.filesystems = line.filesystems();
                (self.query, self.report_age_ms) = (None, Some(0));
            }
            Command::Freeze if self.freeze == Freeze::Sent => match line.value::<u32>() {
                Ok(0) => self.give_up_freeze("the guest has no file system that can be frozen"),
                Ok(_) => {
                    self.freeze = Freeze::Held {
                        left_ms: FROZEN_MS_MAX,
                    };
                }
                Err(error) => self.give_up_freeze(&format!("the guest agent answered {error:?}")),
            },
            Command::Freeze | Command::Thaw => {}
            // An agent that refuses this command cannot freeze at all.
            Command::FreezeStatus => match line.value::<String>().as_deref() {
                Ok("frozen") => self.is_thaw_delayed = true,
                _ => self.freeze = Freeze::Thawed,
            },
            // Only a failure has a reply.
            Command::Shutdown => {
                if let Some(shutdown) = &mut self.shutdown {
                    shutdown.button_in_ms = 0;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
