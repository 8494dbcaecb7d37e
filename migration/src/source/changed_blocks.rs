//! Sends the changed blocks of the VM's disks on the control channel. The engine does not interpret them.
//!
//! The full set is sent before the first round or the pause of an upgrade. Later updates precede the end of each round,
//! so the final update has only the last round's changes, and arrives before the state. The source waits for
//! the target to receive a large update before it goes on to the pause.

use super::events::Action;
use crate::codec::{ChangedBlocks, Frame, Message, bad_frame};
use crate::transport::{FramedStream, Stream, StreamError};
use crate::vm::SourceVm;

/// Maximum update size, in bytes, that fits TCP's initial window and so cannot delay the blackout.
const UNCONFIRMED_BYTES_MAX: usize = 8 << 10;

/// The progress of the transfer.
#[derive(Default)]
pub(super) struct ChangedBlocksSender {
    /// Whether the target has agreed to [`crate::handshake::feature::CHANGED_BLOCKS`].
    pub(super) is_agreed: bool,
    has_begun: bool,
}

impl ChangedBlocksSender {
    /// Sends the updates that are due before `action`.
    pub(super) fn send_before<S: Stream>(
        &mut self,
        action: &Action,
        vm: &dyn SourceVm,
        stream: &mut FramedStream<'_, S>,
    ) -> Result<(), StreamError> {
        let may_wait = match action {
            _ if !self.is_agreed => return Ok(()),
            Action::StartLog | Action::Pause => true,
            // Request no confirmation, because the target acknowledges each round before the pause anyway.
            Action::Send(Message::RoundEnd(_)) => false,
            _ => return Ok(()),
        };
        let updates = vm.changed_blocks(!std::mem::replace(&mut self.has_begun, true));
        let count = updates.len();
        let waits = may_wait && updates.iter().map(Vec::len).sum::<usize>() > UNCONFIRMED_BYTES_MAX;
        for (index, update) in updates.into_iter().enumerate() {
            let wants_answer = waits && index + 1 == count;
            stream.send(&Message::ChangedBlocks(ChangedBlocks { update, wants_answer }))?;
        }
        if !waits {
            return Ok(());
        }
        let mut buffer = Vec::new();
        let fault = match stream.receive(&mut buffer)?.0 {
            Frame::Message(Message::ChangedBlocks(_)) => return Ok(()),
            Frame::Message(Message::Refusal(refusal)) => refusal.fault(),
            frame => bad_frame(format!(
                "the target answered changed blocks with {:?}",
                frame.kind()
            )),
        };
        Err(fault.into())
    }
}
