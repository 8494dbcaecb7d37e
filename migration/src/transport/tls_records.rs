//! The records of an established TLS 1.3 connection (RFC 8446, section 5), without IO.
//!
//! rustls copies each record after it has decrypted it. Its interface for kernel TLS hands the connection over instead, so
//! this module can call the library's ciphers on the buffer itself. Keys, nonces, padding and authentication stay the
//! library's. This module finds the records' boundaries, counts them, and handles key updates and alerts.

use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, Iv, MessageDecrypter, MessageEncrypter, OutboundPlainMessage,
};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, InvalidMessage, ProtocolVersion,
    Tls13CipherSuite,
};

const HEADER_BYTES: usize = 5;
/// Maximum plaintext size of a record, in bytes.
pub(super) const PLAIN_BYTES_MAX: usize = 1 << 14;
/// Maximum size of a record without its header, in bytes.
const PAYLOAD_BYTES_MAX: usize = PLAIN_BYTES_MAX + 256;
/// The handshake message `KeyUpdate`, without and with the request to answer it (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
/// The level of an alert that ends the connection.
const FATAL: u8 = 2;
/// Maximum number of records in a row without data, so that a peer cannot keep a read from returning.
const EMPTY_RECORDS_MAX: u32 = 32;

/// The content of a record.
pub(super) enum Content<'a> {
    /// Application data; empty for a key update.
    Data(&'a [u8]),
    /// The peer has closed its side.
    Closed,
}

/// The server's record layer state for sending and receiving.
pub(super) struct Records {
    secrets: KernelConnection<ServerConnectionData>,
    suite: &'static Tls13CipherSuite,
    decrypter: Box<dyn MessageDecrypter>,
    received: u64,
    encrypter: Box<dyn MessageEncrypter>,
    sent: u64,
    /// Sequence number of the last record sent with one key. That record is the key update.
    sent_max: u64,
    empty_records: u32,
}

fn key_and_iv(secrets: ConnectionTrafficSecrets) -> Result<(AeadKey, Iv), Error> {
    match secrets {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv }
        | ConnectionTrafficSecrets::Aes256Gcm { key, iv }
        | ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => Ok((key, iv)),
        _ => Err(Error::General("the cipher is not supported".to_owned())),
    }
}

impl Records {
    /// Takes over a connection whose handshake is complete. Its configuration must allow the extraction of secrets.
    pub fn new(connection: UnbufferedServerConnection) -> Result<Self, Error> {
        let (extracted, secrets) = connection.dangerous_into_kernel_connection()?;
        let suite = secrets.negotiated_cipher_suite().tls13();
        let suite = suite.ok_or_else(|| Error::General("a migration requires TLS 1.3".to_owned()))?;
        let ((received, rx), (sent, tx)) = (extracted.rx, extracted.tx);
        let ((rx_key, rx_iv), (tx_key, tx_iv)) = (key_and_iv(rx)?, key_and_iv(tx)?);
        Ok(Self {
            secrets,
            suite,
            decrypter: suite.aead_alg.decrypter(rx_key, rx_iv),
            received,
            encrypter: suite.aead_alg.encrypter(tx_key, tx_iv),
            sent,
            sent_max: suite.common.confidentiality_limit - 1,
            empty_records: 0,
        })
    }

    /// Decrypts the record at the front of `input` in place, if it is complete. Returns its length and its content. An
    /// answer for the peer is added to `output`. After an error only [`Records::alert`] may be called.
    pub fn open<'a>(
        &mut self,
        input: &'a mut [u8],
        output: &mut Vec<u8>,
    ) -> Result<Option<(usize, Content<'a>)>, Error> {
        let Some((&mut [kind, major, minor, high, low], rest)) =
            input.split_first_chunk_mut::<HEADER_BYTES>()
        else {
            return Ok(None);
        };
        // Check the header explicitly: the cipher authenticates these constants, not the received header bytes.
        let (outer, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        if kind != u8::from(outer) || [major, minor] != version.to_array() {
            return Err(InvalidMessage::InvalidContentType.into());
        }
        let length = usize::from(u16::from_be_bytes([high, low]));
        if length > PAYLOAD_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        let Some(payload) = rest.get_mut(..length) else {
            return Ok(None);
        };
        let record = InboundOpaqueMessage::new(outer, version, payload);
        let plain = self.decrypter.decrypt(record, self.received)?;
        self.received = self.received.checked_add(1).ok_or(Error::DecryptError)?;
        let content = match (plain.typ, plain.payload) {
            (ContentType::ApplicationData, data) => Content::Data(data),
            (ContentType::Handshake, message) if message == KEY_UPDATE || message == KEY_UPDATE_REQUEST => {
                let (received, secrets) = self.secrets.update_rx_secret()?;
                let (key, iv) = key_and_iv(secrets)?;
                (self.received, self.decrypter) = (received, self.suite.aead_alg.decrypter(key, iv));
                if message == KEY_UPDATE_REQUEST {
                    self.update_own_key(output)?;
                }
                Content::Data(&[])
            }
            (ContentType::Alert, &[_, description]) => match AlertDescription::from(description) {
                AlertDescription::CloseNotify => Content::Closed,
                description => return Err(Error::AlertReceived(description)),
            },
            _ => return Err(InvalidMessage::UnexpectedMessage("after the handshake").into()),
        };
        self.empty_records = match content {
            Content::Data([]) => self.empty_records + 1,
            _ => 0,
        };
        if self.empty_records > EMPTY_RECORDS_MAX {
            return Err(InvalidMessage::InvalidEmptyPayload.into());
        }
        Ok(Some((HEADER_BYTES + length, content)))
    }

    /// Adds a record with `data`, at most [`PLAIN_BYTES_MAX`], to `output`.
    pub fn seal(&mut self, data: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
        if self.sent >= self.sent_max {
            self.update_own_key(output)?;
        }
        self.push(ContentType::ApplicationData, data, output)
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
        let _ = self.push(ContentType::Alert, &[FATAL, description.into()], output);
    }

    fn update_own_key(&mut self, output: &mut Vec<u8>) -> Result<(), Error> {
        self.push(ContentType::Handshake, &KEY_UPDATE, output)?;
        let (sent, secrets) = self.secrets.update_tx_secret()?;
        let (key, iv) = key_and_iv(secrets)?;
        (self.sent, self.encrypter) = (sent, self.suite.aead_alg.encrypter(key, iv));
        Ok(())
    }

    fn push(&mut self, typ: ContentType, payload: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
        let plain = OutboundPlainMessage {
            typ,
            version: ProtocolVersion::TLSv1_2,
            payload: payload.into(),
        };
        let number = self.sent;
        self.sent = number.checked_add(1).ok_or(Error::EncryptError)?;
        output.extend(self.encrypter.encrypt(plain, number)?.encode());
        Ok(())
    }

    /// Updates the send key after this many records, instead of millions.
    #[cfg(test)]
    pub fn limit_records_per_key(&mut self, records: u64) {
        self.sent_max = records;
    }
}
