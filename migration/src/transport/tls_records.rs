//! The records of an established TLS 1.3 connection (RFC 8446, section 5), without IO.
//!
//! rustls hands the connection over through its interface for kernel TLS, and still derives all keys. This module handles
//! key updates and alerts.

use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{AlertDescription, ContentType, Error, ExtractedSecrets, InvalidMessage};

use super::tls_key::{Record, TrafficKey};

/// The type of the handshake message `NewSessionTicket` (section 4.6.1).
const SESSION_TICKET: u8 = 4;
/// The handshake message `KeyUpdate`, without and with the request to answer it (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
/// The level of an alert that ends the connection.
const FATAL: u8 = 2;
/// Maximum number of records in a row without data, so that a peer cannot keep a read from returning.
const EMPTY_RECORDS_MAX: u32 = 32;

/// The content of a record.
pub(super) enum Content {
    /// This many bytes of application data; none for a handshake message.
    Data(usize),
    /// The peer has closed its side.
    Closed,
}

/// The part of rustls that derives the next keys.
pub(super) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// One end's record layer state for sending and receiving.
pub(super) struct Records {
    schedule: KeySchedule,
    receive_key: TrafficKey,
    send_key: TrafficKey,
    /// Sequence number of the last record sent with one key. That record is the key update.
    sent_max: u64,
    empty_records: u32,
}

/// Whether `messages` consists of whole session tickets.
fn are_tickets(mut messages: &[u8]) -> bool {
    while let [SESSION_TICKET, 0, high, low, rest @ ..] = messages {
        match rest.get(usize::from(u16::from_be_bytes([*high, *low]))..) {
            Some([]) => return true,
            Some(next) => messages = next,
            None => break,
        }
    }
    false
}

impl Records {
    /// Takes over a connection whose handshake is complete.
    pub fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        let suite = match &schedule {
            KeySchedule::Client(schedule) => schedule.negotiated_cipher_suite().tls13(),
            KeySchedule::Server(schedule) => schedule.negotiated_cipher_suite().tls13(),
        };
        let suite = suite.ok_or_else(|| Error::General("a migration requires TLS 1.3".to_owned()))?;
        Ok(Self {
            schedule,
            receive_key: TrafficKey::new(secrets.rx)?,
            send_key: TrafficKey::new(secrets.tx)?,
            sent_max: suite.common.confidentiality_limit - 1,
            empty_records: 0,
        })
    }

    /// Decrypts `record` into `plain`, as [`TrafficKey::open`] does. An answer for the peer is added to `output`. After an
    /// error only [`Records::alert`] may be called.
    pub fn open(
        &mut self,
        record: Record<'_>,
        plain: &mut [u8],
        output: &mut Vec<u8>,
    ) -> Result<Content, Error> {
        let is_client = matches!(self.schedule, KeySchedule::Client(_));
        let content = match self.receive_key.open(record, plain)? {
            (ContentType::ApplicationData, data) => Content::Data(data.len()),
            // Sessions are never resumed.
            (ContentType::Handshake, messages) if is_client && are_tickets(messages) => Content::Data(0),
            (ContentType::Handshake, message) if message == KEY_UPDATE || message == KEY_UPDATE_REQUEST => {
                self.receive_key = TrafficKey::new(match &mut self.schedule {
                    KeySchedule::Client(schedule) => schedule.update_rx_secret()?,
                    KeySchedule::Server(schedule) => schedule.update_rx_secret()?,
                })?;
                if message == KEY_UPDATE_REQUEST {
                    self.update_own_key(output)?;
                }
                Content::Data(0)
            }
            (ContentType::Alert, &[_, description]) => match AlertDescription::from(description) {
                AlertDescription::CloseNotify => Content::Closed,
                description => return Err(Error::AlertReceived(description)),
            },
            _ => return Err(InvalidMessage::UnexpectedMessage("after the handshake").into()),
        };
        self.empty_records = match content {
            Content::Data(0) => self.empty_records + 1,
            _ => 0,
        };
        if self.empty_records > EMPTY_RECORDS_MAX {
            return Err(InvalidMessage::InvalidEmptyPayload.into());
        }
        Ok(content)
    }

    /// Adds a record with `data` to `output`, as [`TrafficKey::seal`] does. An error ends the connection.
    pub fn seal(&mut self, data: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
        if self.send_key.records() >= self.sent_max {
            self.update_own_key(output)?;
        }
        self.send_key.seal(ContentType::ApplicationData, data, output)
    }

    /// Adds the alert for an error of [`Records::open`] to `output`, unless the peer has sent one itself.
    pub fn alert(&mut self, error: &Error, output: &mut Vec<u8>) {
        let description = match error {
            Error::AlertReceived(_) => return,
            Error::DecryptError => AlertDescription::BadRecordMac,
            Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
            _ => AlertDescription::UnexpectedMessage,
        };
        // Ignore errors, because the connection has already failed.
        let _ = self
            .send_key
            .seal(ContentType::Alert, &[FATAL, description.into()], output);
    }

    fn update_own_key(&mut self, output: &mut Vec<u8>) -> Result<(), Error> {
        self.send_key.seal(ContentType::Handshake, &KEY_UPDATE, output)?;
        self.send_key = TrafficKey::new(match &mut self.schedule {
            KeySchedule::Client(schedule) => schedule.update_tx_secret()?,
            KeySchedule::Server(schedule) => schedule.update_tx_secret()?,
        })?;
        Ok(())
    }

    /// Updates the send key after this many records, instead of millions.
    #[cfg(test)]
    pub fn limit_records_per_key(&mut self, records: u64) {
        self.sent_max = records;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_tickets_are_ignored() {
        let messages = [&[4, 0, 0, 2, 9, 9, 4, 0, 0, 1, 9][..], &KEY_UPDATE].concat();
        let ignored = (0..=messages.len()).filter(|length| are_tickets(&messages[..*length]));
        assert_eq!(Vec::from_iter(ignored), [6, 11]);
    }
}
