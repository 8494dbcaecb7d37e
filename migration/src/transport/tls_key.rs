//! Encrypts and decrypts the TLS 1.3 records of one direction with one key (RFC 8446, sections 5.2 and 5.3).
//!
//! The ciphers of rustls work only in place, which costs a copy at each end. Those of AWS-LC read one buffer and write
//! another, and the processor fetches the guest's memory while it computes.

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use rustls::crypto::cipher::{self, Iv, make_tls13_aad};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, InvalidMessage, PeerMisbehaved};

const HEADER_BYTES: usize = 5;
/// Size of the authentication tag of all three ciphers, in bytes.
const TAG_BYTES: usize = 16;
/// Maximum size of a record's content, in bytes.
pub(super) const CONTENT_BYTES_MAX: usize = 1 << 14;
/// Maximum size of a record, in bytes. One byte holds the content's type.
pub(super) const RECORD_BYTES_MAX: usize = HEADER_BYTES + CONTENT_BYTES_MAX + 1 + TAG_BYTES;

/// A complete record that is not authenticated yet.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    header: &'a [u8; HEADER_BYTES],
    ciphertext: &'a [u8],
    tag: &'a [u8; TAG_BYTES],
}

impl<'a> Record<'a> {
    /// The record at the front of `input`, or `None` if it is incomplete.
    pub fn first(input: &'a [u8]) -> Result<Option<Self>, Error> {
        let Some((header @ &[.., high, low], rest)) = input.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = usize::from(u16::from_be_bytes([high, low]));
        if *header != make_tls13_aad(length) {
            return Err(InvalidMessage::InvalidContentType.into());
        }
        if HEADER_BYTES + length > RECORD_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        let Some(payload) = rest.get(..length) else {
            return Ok(None);
        };
        let (ciphertext, tag) = payload.split_last_chunk().ok_or(Error::DecryptError)?;
        Ok(Some(Self {
            header,
            ciphertext,
            tag,
        }))
    }

    /// The record's size on the wire.
    pub fn wire_bytes(self) -> usize {
        HEADER_BYTES + self.ciphertext.len() + TAG_BYTES
    }

    /// The space that decryption needs: the content, its type and any padding.
    pub fn plain_bytes(self) -> usize {
        self.ciphertext.len()
    }
}

/// A key with the sequence number of its next record.
pub(super) struct TrafficKey {
    key: LessSafeKey,
    iv: Iv,
    sequence: u64,
}

impl TrafficKey {
    /// Takes a sequence number and secrets as rustls returns them.
    pub fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let unsupported = || Error::General("the cipher is not supported".to_owned());
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };
        let key = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?);
        Ok(Self { key, iv, sequence })
    }

    /// Number of records that have used this key.
    pub fn records(&self) -> u64 {
        self.sequence
    }

    /// Spends a sequence number before the cipher runs, so that no error can lead to a repeated nonce.
    fn next_nonce(&mut self) -> Option<Nonce> {
        let nonce = cipher::Nonce::new(&self.iv, self.sequence);
        self.sequence = self.sequence.checked_add(1)?;
        Some(Nonce::assume_unique_for_key(nonce.0))
    }

    /// Adds a record with `content`, at most [`CONTENT_BYTES_MAX`], to `output`.
    ///
    /// A guest may write to `content` meanwhile. The record is valid all the same, because the tag is computed from the
    /// ciphertext, which the guest cannot reach.
    pub fn seal(&mut self, kind: ContentType, content: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
        let nonce = self.next_nonce().ok_or(Error::EncryptError)?;
        let header = make_tls13_aad(content.len() + 1 + TAG_BYTES);
        output.extend_from_slice(&header);
        self.key
            .seal_out_of_place_append(nonce, Aad::from(header), content, &[kind.into()], output)
            .map_err(|_| Error::EncryptError)
    }

    /// Decrypts `record` into `plain`, which has [`Record::plain_bytes`]. Returns the content, which is at the front of
    /// `plain`, with its type. A record that is not authentic leaves only zeros there.
    pub fn open<'a>(
        &mut self,
        record: Record<'_>,
        plain: &'a mut [u8],
    ) -> Result<(ContentType, &'a [u8]), Error> {
        let nonce = self.next_nonce().ok_or(Error::DecryptError)?;
        let aad = Aad::from(record.header);
        let opened = self
            .key
            .open_separate_gather(nonce, aad, record.ciphertext, record.tag, plain);
        if opened.is_err() {
            plain.fill(0);
            return Err(Error::DecryptError);
        }
        let kind_at = plain.iter().rposition(|byte| *byte != 0);
        let kind_at = kind_at.ok_or(PeerMisbehaved::IllegalTlsInnerPlaintext)?;
        Ok((plain[kind_at].into(), &plain[..kind_at]))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const DATA: ContentType = ContentType::ApplicationData;

    fn key(sequence: u64) -> TrafficKey {
        let (key, iv) = ([1; 32].into(), [2; 12].into());
        TrafficKey::new((sequence, ConnectionTrafficSecrets::Aes256Gcm { key, iv })).unwrap()
    }

    fn sealed(kind: ContentType, content: &[u8]) -> Vec<u8> {
        let mut wire = Vec::new();
        key(0).seal(kind, content, &mut wire).unwrap();
        wire
    }

    fn opened(wire: &[u8]) -> Result<Option<(ContentType, Vec<u8>)>, Error> {
        let Some(record) = Record::first(wire)? else {
            return Ok(None);
        };
        let mut plain = vec![0; record.plain_bytes()];
        let (kind, content) = key(0).open(record, &mut plain)?;
        Ok(Some((kind, content.to_vec())))
    }

    #[test]
    fn padding_is_removed_and_a_record_of_only_padding_is_rejected() {
        let padded = sealed(0.into(), &[7, 0, DATA.into(), 0]);
        assert_eq!(opened(&padded), Ok(Some((DATA, vec![7, 0]))));
        let illegal = PeerMisbehaved::IllegalTlsInnerPlaintext;
        assert_eq!(opened(&sealed(0.into(), &[0; 3])), Err(illegal.into()));
    }

    #[test]
    fn oversized_and_undersized_records_are_rejected() {
        let long = sealed(DATA, &[1; CONTENT_BYTES_MAX + 1]);
        assert_eq!(opened(&long[..HEADER_BYTES]), Err(Error::PeerSentOversizedRecord));
        for length in 0..=TAG_BYTES {
            let short = [&make_tls13_aad(length)[..], &[0; TAG_BYTES]].concat();
            assert_eq!(opened(&short), Err(Error::DecryptError));
        }
    }

    #[test]
    fn the_sequence_number_does_not_wrap() {
        let mut key = key(u64::MAX - 1);
        let accepted = [(); 3].map(|()| key.seal(DATA, &[], &mut Vec::new()).is_ok());
        assert_eq!(accepted, [true, false, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_a_complete_and_unchanged_record_opens(
            content in vec(any::<u8>(), 0..60),
            at in any::<prop::sample::Index>(),
            change in 1_u8..,
        ) {
            let mut wire = sealed(DATA, &content);
            let at = at.index(wire.len());
            prop_assert_eq!(opened(&wire[..at]), Ok(None));
            // A changed length must also find enough bytes.
            wire.extend_from_slice(&[0; RECORD_BYTES_MAX]);
            prop_assert_eq!(opened(&wire), Ok(Some((DATA, content))));
            wire[at] ^= change;
            prop_assert!(opened(&wire).is_err());
        }
    }
}
