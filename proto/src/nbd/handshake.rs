//! The handshake that selects an export: the fixed newstyle with `OPT_GO`, without IO.
//!
//! ```text
//!   server: NBDMAGIC IHAVEOPT flags ─► client: flags, GO with name and info request ─► server: the export's properties … ACK
//! ```
//!
//! The caller reads exactly as many bytes as requested ([`Handshake::needs`]) and passes them in. The number and size
//! of a server's replies are limited. The numbers are those of `doc/proto.md` of the NetworkBlockDevice project, without `NBD_`.

/// Begins the server's greeting.
const MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
/// Follows [`MAGIC`] in the newstyle handshake; also begins each option.
const IHAVEOPT: u64 = u64::from_be_bytes(*b"IHAVEOPT");
/// Handshake flag: the fixed newstyle negotiation is supported.
const FLAG_FIXED_NEWSTYLE: u16 = 1;
/// Handshake flag: the zero padding after the export's details is omitted.
const FLAG_NO_ZEROES: u16 = 1 << 1;

/// The option that selects an export and ends the handshake.
const OPT_GO: u32 = 7;
/// Begins the reply to an option.
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
/// Option reply type: the option succeeded.
const REP_ACK: u32 = 1;
/// Option reply type: information about the export.
const REP_INFO: u32 = 3;
/// The bit that marks a reply type as an error.
const REP_IS_ERROR: u32 = 1 << 31;
/// Information type: the export's size and flags.
const INFO_EXPORT: u16 = 0;
/// Information type: the export's block size limits.
const INFO_BLOCK_SIZE: u16 = 3;

/// Export flag: the export is read-only.
pub const CAN_READ_ONLY: u16 = 1 << 1;
/// Export flag: the server supports the flush command.
pub const CAN_FLUSH: u16 = 1 << 2;
/// Export flag: the server supports the trim command.
pub const CAN_TRIM: u16 = 1 << 5;
/// Export flag: the server supports the write-zeroes command.
pub const CAN_WRITE_ZEROES: u16 = 1 << 6;
/// Data flushed on one connection is visible on all others.
pub const CAN_MULTI_CONN: u16 = 1 << 8;

/// The size of a sector, in bytes.
const SECTOR: u64 = 512;
const GREETING_BYTES: usize = 18;
const REPLY_HEADER_BYTES: usize = 20;
/// Maximum size in bytes of a reply's data: the protocol's longest string, and the fields before it.
const DATA_BYTES_MAX: u32 = 4096 + 64;
/// Maximum number of replies before the final reply; servers send only a few.
const REPLIES_MAX: u32 = 64;
/// Default payload limit in bytes, if the server announces none. Every server accepts this size.
const PAYLOAD_BYTES: u32 = 32 << 20;
/// Minimum payload limit in bytes. A server with a lower limit cannot serve a disk.
pub const PAYLOAD_BYTES_MIN: u32 = 4096;
/// Maximum number of characters quoted from a server's message.
const MESSAGE_CHARS_MAX: usize = 200;

/// Properties of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// Size of the export, in bytes.
    pub bytes: u64,
    /// The export's flags: [`CAN_READ_ONLY`] and the others.
    pub flags: u16,
    /// Maximum payload of a request, in bytes; a multiple of the sector size.
    pub payload_max: u32,
}

impl ExportInfo {
    /// Whether the export has this flag.
    pub fn can(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Whether the export is read-only.
    pub fn is_read_only(&self) -> bool {
        self.can(CAN_READ_ONLY)
    }
}

/// The next step for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send these bytes to the server.
    Send(Vec<u8>),
    /// Read further bytes.
    Receive,
    /// The handshake is complete: requests can be sent.
    Done(ExportInfo),
}

#[derive(Clone, Copy)]
enum State {
    Greeting,
    ReplyHeader,
    /// The data of a reply, with its type and length.
    Data(u32, usize),
}

/// The state of a handshake.
pub struct Handshake {
    export: String,
    state: State,
    replies: u32,
    export_info: Option<(u64, u16)>,
    payload_max: u32,
}

impl Handshake {
    /// Starts a handshake for `export`, a name of at most [`super::URI_BYTES_MAX`] bytes.
    pub fn new(export: &str) -> Self {
        Self {
            export: export.to_owned(),
            state: State::Greeting,
            replies: 0,
            export_info: None,
            payload_max: PAYLOAD_BYTES,
        }
    }

    /// Number of bytes to read next, at least one.
    pub fn needs(&self) -> usize {
        match self.state {
            State::Greeting => GREETING_BYTES,
            State::ReplyHeader => REPLY_HEADER_BYTES,
            State::Data(_, bytes) => bytes,
        }
    }

    /// Processes the [needed](Self::needs) bytes.
    ///
    /// # Errors
    /// Describes the problem with the server or export, worded to follow the export's name.
    pub fn advance(&mut self, mut bytes: &[u8]) -> Result<Step, String> {
        debug_assert_eq!(bytes.len(), self.needs());
        match self.state {
            State::Greeting => self.on_greeting(&mut bytes),
            State::ReplyHeader => self.on_reply_header(&mut bytes),
            State::Data(kind, _) => {
                self.state = State::ReplyHeader;
                self.on_reply(kind, bytes)
            }
        }
    }

    fn on_greeting(&mut self, bytes: &mut &[u8]) -> Result<Step, String> {
        let (magic, style, flags) = (take(bytes), take(bytes), take(bytes));
        if magic.map(u64::from_be_bytes) != Some(MAGIC) {
            return Err("is not an export: the peer is not an NBD server".to_owned());
        }
        let flags = flags.map_or(0, u16::from_be_bytes);
        if style.map(u64::from_be_bytes) != Some(IHAVEOPT) || flags & FLAG_FIXED_NEWSTYLE == 0 {
            return Err("is on a server with an old NBD handshake, expected fixed newstyle".to_owned());
        }
        let flags = flags & (FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES);
        let name = self.export.as_bytes();
        let length = u32::try_from(name.len()).map_err(|_| "has a name that is too long".to_owned())?;
        let mut message = u32::from(flags).to_be_bytes().to_vec();
        message.extend(IHAVEOPT.to_be_bytes());
        message.extend(OPT_GO.to_be_bytes());
        // The option's data consists of the name's length, the name, and one information request.
        message.extend((length + 8).to_be_bytes());
        message.extend(length.to_be_bytes());
        message.extend(name);
        message.extend(1_u16.to_be_bytes());
        message.extend(INFO_BLOCK_SIZE.to_be_bytes());
        self.state = State::ReplyHeader;
        Ok(Step::Send(message))
    }

    fn on_reply_header(&mut self, bytes: &mut &[u8]) -> Result<Step, String> {
        let (magic, option) = (take(bytes), take(bytes));
        let number = |bytes: Option<[u8; 4]>| bytes.map_or(0, u32::from_be_bytes);
        let (kind, length) = (number(take(bytes)), number(take(bytes)));
        let is_ours = magic.map(u64::from_be_bytes) == Some(OPTION_REPLY)
            && option.map(u32::from_be_bytes) == Some(OPT_GO);
        self.replies += 1;
        if !is_ours || length > DATA_BYTES_MAX || self.replies > REPLIES_MAX {
            return Err("is on a server that violates the NBD protocol during the handshake".to_owned());
        }
        if length == 0 {
            return self.on_reply(kind, &[]);
        }
        self.state = State::Data(kind, usize::try_from(length).expect("it is bounded"));
        Ok(Step::Receive)
    }

    fn on_reply(&mut self, kind: u32, mut data: &[u8]) -> Result<Step, String> {
        match kind {
            REP_ACK => return self.done().map(Step::Done),
            REP_INFO => self.on_info(&mut data)?,
            _ if kind & REP_IS_ERROR != 0 => return Err(refusal(kind, data)),
            _ => {}
        }
        Ok(Step::Receive)
    }

    fn on_info(&mut self, data: &mut &[u8]) -> Result<(), String> {
        let truncated = || "is on a server that sent truncated export information".to_owned();
        match take(data).map(u16::from_be_bytes).ok_or_else(truncated)? {
            INFO_EXPORT => {
                let bytes = take(data).map(u64::from_be_bytes).ok_or_else(truncated)?;
                let flags = take(data).map(u16::from_be_bytes).ok_or_else(truncated)?;
                self.export_info = Some((bytes, flags));
            }
            INFO_BLOCK_SIZE => {
                let least = take(data).map(u32::from_be_bytes).ok_or_else(truncated)?;
                let _preferred: [u8; 4] = take(data).ok_or_else(truncated)?;
                let most = take(data).map(u32::from_be_bytes).ok_or_else(truncated)?;
                if u64::from(least) > SECTOR {
                    return Err(format!(
                        "has a minimum block size of {least} bytes, expected {SECTOR} or less"
                    ));
                }
                if most < PAYLOAD_BYTES_MIN {
                    return Err(format!(
                        "has a maximum request size of {most} bytes, expected {PAYLOAD_BYTES_MIN} or more"
                    ));
                }
                let sector = u32::try_from(SECTOR).expect("a sector is small");
                self.payload_max = most.min(PAYLOAD_BYTES) / sector * sector;
            }
            _ => {}
        }
        Ok(())
    }

    fn done(&self) -> Result<ExportInfo, String> {
        let (bytes, flags) = self
            .export_info
            .ok_or("is on a server that does not report the export's size")?;
        Ok(ExportInfo {
            bytes,
            flags,
            payload_max: self.payload_max,
        })
    }
}

/// Describes a refusal; the server's own text is quoted.
fn refusal(kind: u32, data: &[u8]) -> String {
    let why = match kind & !REP_IS_ERROR {
        1 => "is on a server that does not support NBD_OPT_GO; upgrade the server",
        2 => "is refused by its server's policy",
        5 => "requires TLS, which Drover does not support for exports",
        6 => "is not known to its server",
        7 => "is on a server that is shutting down",
        8 => "requires block sizes that Drover does not support",
        _ => "is refused by its server",
    };
    let words: String = String::from_utf8_lossy(data)
        .chars()
        .filter(|letter| !letter.is_control())
        .take(MESSAGE_CHARS_MAX)
        .collect();
    match words.as_str() {
        "" => why.to_owned(),
        words => format!("{why} (server message: {words:?})"),
    }
}

/// Reads the next big-endian number from the front of `bytes`. `None`: there are too few.
pub fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn greeting(style: u64, flags: u16) -> Vec<u8> {
        let words = [MAGIC.to_be_bytes(), style.to_be_bytes()].concat();
        [&words[..], &flags.to_be_bytes()].concat()
    }

    fn reply(kind: u32, data: &[u8]) -> Vec<u8> {
        let length = u32::try_from(data.len()).unwrap();
        let head = [OPT_GO.to_be_bytes(), kind.to_be_bytes(), length.to_be_bytes()].concat();
        [&OPTION_REPLY.to_be_bytes()[..], &head, data].concat()
    }

    fn export(bytes: u64, flags: u16) -> Vec<u8> {
        let data = [
            &INFO_EXPORT.to_be_bytes()[..],
            &bytes.to_be_bytes(),
            &flags.to_be_bytes(),
        ]
        .concat();
        reply(REP_INFO, &data)
    }

    fn blocks(least: u32, most: u32) -> Vec<u8> {
        let sizes = [least, 4096, most].map(u32::to_be_bytes).concat();
        reply(REP_INFO, &[&INFO_BLOCK_SIZE.to_be_bytes()[..], &sizes].concat())
    }

    /// Runs a handshake with a server that sends `stream`; returns the result and what the client sent.
    fn shake(mut stream: &[u8]) -> (Option<Result<ExportInfo, String>>, Vec<u8>) {
        let (mut handshake, mut message) = (Handshake::new("data"), Vec::new());
        loop {
            let needs = handshake.needs();
            assert!(needs > 0 && needs <= DATA_BYTES_MAX as usize, "{needs}");
            let Some((bytes, rest)) = stream.split_at_checked(needs) else {
                return (None, message);
            };
            stream = rest;
            match handshake.advance(bytes) {
                Ok(Step::Send(more)) => message.extend(more),
                Ok(Step::Receive) => {}
                Ok(Step::Done(info)) => return (Some(Ok(info)), message),
                Err(why) => return (Some(Err(why)), message),
            }
        }
    }

    #[test]
    fn an_export_is_selected_by_name_and_reports_its_properties() {
        let server = [
            greeting(IHAVEOPT, FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES | 1 << 9),
            export(1 << 30, CAN_FLUSH | CAN_TRIM),
            reply(REP_INFO, &[0, 2, b'a', b'b']),
            blocks(1, 100_000),
            reply(REP_ACK, &[]),
        ]
        .concat();
        let (outcome, message) = shake(&server);
        let terms = outcome.unwrap().unwrap();
        assert_eq!((terms.bytes, terms.payload_max), (1 << 30, 99_840));
        assert!(terms.can(CAN_FLUSH) && terms.can(CAN_TRIM) && !terms.is_read_only());
        let wanted = b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x0c\0\0\0\x04data\0\x01\0\x03";
        assert_eq!(message, wanted);
    }

    #[test]
    fn an_unsuitable_server_is_refused_with_the_reason() {
        let good = greeting(IHAVEOPT, FLAG_FIXED_NEWSTYLE);
        let after = |more: &[Vec<u8>]| [&good[..], &more.concat()].concat();
        let error = |number: u32, words: &[u8]| after(&[reply(REP_IS_ERROR | number, words)]);
        for (server, why) in [
            (b"HTTP/1.1 400 Bad R".to_vec(), "not an NBD server"),
            (greeting(0x0000_4202_8186_1253, 1), "fixed newstyle"),
            (greeting(IHAVEOPT, 0), "fixed newstyle"),
            (
                error(6, b"no\n such"),
                "not known to its server (server message: \"no such\")",
            ),
            (error(5, b""), "requires TLS"),
            (error(99, b""), "refused by its server"),
            (after(&[reply(REP_ACK, &[])]), "does not report the export's size"),
            (after(&[reply(REP_INFO, &[0, 0, 1])]), "truncated"),
            (after(&[blocks(4096, 1 << 20)]), "minimum block size of 4096"),
            (after(&[blocks(1, 512)]), "maximum request size of 512"),
            (after(&[vec![7; REPLY_HEADER_BYTES]]), "violates"),
            (after(&[reply(REP_INFO, &[9; 5000])]), "violates"),
            (after(&vec![reply(2, &[]); 70]), "violates"),
        ] {
            let (outcome, _) = shake(&server);
            let message = outcome.expect(why).unwrap_err();
            assert!(message.contains(why), "{message}");
        }
    }

    proptest! {
        #[test]
        fn every_handshake_ends_within_its_limits(
            pieces in proptest::collection::vec(prop_oneof![
                any::<u32>().prop_map(|kind| reply(kind, &[])),
                (0..5_u32, proptest::collection::vec(any::<u8>(), 0..40)).prop_map(|(kind, data)| reply(kind, &data)),
                (any::<u64>(), any::<u16>()).prop_map(|(bytes, flags)| export(bytes, flags)),
                (any::<u32>(), any::<u32>()).prop_map(|(least, most)| blocks(least, most)),
                proptest::collection::vec(any::<u8>(), 0..40),
            ], 0..80),
        ) {
            let server = [greeting(IHAVEOPT, 3), pieces.concat()].concat();
            if let (Some(Ok(terms)), _) = shake(&server) {
                prop_assert!(terms.payload_max >= PAYLOAD_BYTES_MIN && terms.payload_max <= PAYLOAD_BYTES);
                prop_assert_eq!(u64::from(terms.payload_max) % SECTOR, 0);
            }
        }
    }
}
