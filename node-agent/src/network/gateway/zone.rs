//! Answers DNS queries (RFC 1035) for the VMs of one network. Pure.
//!
//! Only the header and the single question are parsed. A question is the first name in its message, so it has no
//! compression pointers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

const HEADER_BYTES: usize = 12;
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;
/// TTL of DNS records. It is short, because a VM can be recreated with another address.
const TTL_S: u8 = 5;

// Flag bits in the third and fourth byte of the DNS header.
const RESPONSE: u8 = 0x80;
const OPCODE: u8 = 0x78;
const AUTHORITATIVE: u8 = 0x04;
const RECURSION_DESIRED: u8 = 0x01;
const RECURSION_AVAILABLE: u8 = 0x80;
const RCODE: u8 = 0x0f;

const NO_ERROR: u8 = 0;
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;
const REFUSED: u8 = 5;

const CLASS_INTERNET: u8 = 1;
const TYPE_A: u16 = 1;
const TYPE_PTR: u16 = 12;
const TYPE_AAAA: u16 = 28;
const ZONE_TRANSFERS: [u16; 2] = [251, 252];

/// Names never resolved to VMs: guests trust them, for example as a web proxy, and any team can choose a VM's name.
const RESERVED_NAMES: [&str; 3] = ["isatap", "localhost", "wpad"];

/// A standard query.
pub struct Query<'a> {
    /// The query's header and question section.
    head: &'a [u8],
    /// The queried name, in lower case and without the final dot.
    name: String,
    kind: u16,
}

impl<'a> Query<'a> {
    /// Parses a standard query. `None` for other messages, such as responses and updates.
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let (header, mut rest) = message.split_at_checked(HEADER_BYTES)?;
        if header[2] & (RESPONSE | OPCODE) != 0 || header[4..6] != [0, 1] {
            return None;
        }
        let mut labels = Vec::new();
        loop {
            let (length, after) = rest.split_first()?;
            let (label, after) = after.split_at_checked(usize::from(*length))?;
            rest = after;
            if label.len() > LABEL_BYTES_MAX || message.len() - rest.len() > HEADER_BYTES + NAME_BYTES_MAX {
                return None;
            }
            if label.is_empty() {
                break;
            }
            labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
        }
        Some(Self {
            head: message.get(..message.len() - rest.len() + 4)?,
            name: labels.join("."),
            kind: u16::from_be_bytes(*rest.first_chunk()?),
        })
    }

    /// Whether another server's message answers this query, and does not report that server's failure.
    pub fn is_answered_by(&self, message: &[u8]) -> bool {
        message.len() >= HEADER_BYTES
            && message[..2] == self.head[..2]
            && message[2] & RESPONSE != 0
            && !matches!(message[3] & RCODE, SERVER_FAILURE | REFUSED)
    }

    /// A SERVFAIL response to this query.
    pub fn failure(&self) -> Vec<u8> {
        self.response(SERVER_FAILURE)
    }

    fn response(&self, code: u8) -> Vec<u8> {
        let mut response = self.head.to_vec();
        response[2] = RESPONSE | AUTHORITATIVE | (self.head[2] & RECURSION_DESIRED);
        response[3] = RECURSION_AVAILABLE | code;
        response[6..HEADER_BYTES].fill(0);
        response
    }

    /// The response for a name with a single record, of type `kind` with `data`.
    fn record(&self, kind: u16, data: &[u8]) -> Option<Vec<u8>> {
        let mut response = self.response(NO_ERROR);
        if kind == self.kind {
            response[7] = 1;
            response.extend([0xc0, 12]); // Points to the question's name.
            response.extend(kind.to_be_bytes());
            response.extend([
                0,
                CLASS_INTERNET,
                0,
                0,
                0,
                TTL_S,
                0,
                u8::try_from(data.len()).ok()?,
            ]);
            response.extend(data);
        }
        Some(response)
    }
}

/// The records and upstream servers of a network's name server.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    pub domain: String,
    /// VM addresses by name. `None`: the controllers have not sent them yet.
    pub vms: Option<BTreeMap<String, Ipv4Addr>>,
    /// The upstream servers, which resolve names outside this zone.
    pub upstream: Vec<IpAddr>,
}

impl Zone {
    /// The response; `None` if another server must be asked.
    pub fn answer(&self, query: &Query<'_>) -> Option<Vec<u8>> {
        // Do not forward these queries: upstream servers may trust the host's address more than a guest's.
        if ZONE_TRANSFERS.contains(&query.kind) || !query.head.ends_with(&[0, CLASS_INTERNET]) {
            return Some(query.response(REFUSED));
        }
        if query.name == self.domain {
            return Some(query.response(NO_ERROR));
        }
        let within = query
            .name
            .strip_suffix(self.domain.as_str())
            .and_then(|name| name.strip_suffix('.'));
        let Some(vms) = &self.vms else {
            return within.map(|_| query.failure());
        };
        if let Some(reversed) = query.name.strip_suffix(".in-addr.arpa") {
            let bits = reversed.parse::<Ipv4Addr>().ok()?.to_bits().swap_bytes();
            let (vm, _) = vms.iter().find(|(_, address)| address.to_bits() == bits)?;
            return query.record(TYPE_PTR, &encode(&format!("{vm}.{}", self.domain))?);
        }
        // Answer only A and AAAA for unqualified names: a name may also be a top-level domain with other records.
        let name = within.or([TYPE_A, TYPE_AAAA].contains(&query.kind).then_some(&query.name))?;
        match vms.get(name).filter(|_| !RESERVED_NAMES.contains(&name)) {
            Some(address) => query.record(TYPE_A, &address.octets()),
            None => within.map(|_| query.response(NO_SUCH_NAME)),
        }
    }
}

fn encode(name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in name.split('.').chain([""]) {
        bytes.push(u8::try_from(label.len()).ok()?);
        bytes.extend(label.bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TYPE_DNSKEY: u16 = 48;

    fn zone() -> Zone {
        Zone {
            domain: "nat0.internal".into(),
            vms: Some(
                [("web1", 5), ("wpad", 6)]
                    .map(|(name, host)| (name.to_owned(), Ipv4Addr::new(10, 70, 0, host)))
                    .into(),
            ),
            upstream: Vec::new(),
        }
    }

    fn message(name: &str, kind: u16) -> Vec<u8> {
        let mut message = vec![7, 9, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        message.extend(encode(name).unwrap());
        message.extend(kind.to_be_bytes());
        message.extend([0, 1]);
        message
    }

    /// The response code, and the data of the record.
    fn ask(zone: &Zone, name: &str, kind: u16) -> Option<(u8, Vec<u8>)> {
        let message = message(name, kind);
        let response = zone.answer(&Query::parse(&message).unwrap())?;
        let data = response.get(message.len() + 12..).unwrap_or_default();
        Some((response[3] & RCODE, data.to_vec()))
    }

    #[test]
    fn zone_answers_for_its_vms_and_defers_other_names() {
        for (name, kind, expected) in [
            ("web1", TYPE_A, Some((NO_ERROR, vec![10, 70, 0, 5]))),
            ("Web1.NAT0.internal", TYPE_A, Some((NO_ERROR, vec![10, 70, 0, 5]))),
            ("web1", TYPE_AAAA, Some((NO_ERROR, vec![]))),
            (
                "5.0.70.10.in-addr.arpa",
                TYPE_PTR,
                Some((NO_ERROR, b"\x04web1\x04nat0\x08internal\0".to_vec())),
            ),
            ("web2.nat0.internal", TYPE_A, Some((NO_SUCH_NAME, vec![]))),
            ("example.org", ZONE_TRANSFERS[1], Some((REFUSED, vec![]))),
            ("web1", TYPE_DNSKEY, None),
            ("wpad", TYPE_A, None),
            ("wpad.nat0.internal", TYPE_A, Some((NO_SUCH_NAME, vec![]))),
            ("web1.xnat0.internal", TYPE_A, None),
            ("web1.example.org", TYPE_A, None),
        ] {
            assert_eq!(ask(&zone(), name, kind), expected, "{name}");
        }
    }

    #[test]
    fn zone_returns_no_nxdomain_before_its_vms_are_known() {
        let zone = Zone { vms: None, ..zone() };
        assert_eq!(
            ask(&zone, "web1.nat0.internal", TYPE_A),
            Some((SERVER_FAILURE, vec![]))
        );
    }

    proptest! {
        #[test]
        fn response_to_a_corrupt_query_is_at_most_512_bytes(
            name in "web1|[a-z]{1,70}(\\.[a-z]{1,70}){0,5}\\.nat0\\.internal|5\\.0\\.70\\.10\\.in-addr\\.arpa",
            kind in 0_u16..16,
            changes in proptest::collection::vec((any::<usize>(), any::<u8>()), 0..4),
            length in 0_usize..400,
        ) {
            let mut message = message(&name, kind);
            for (at, byte) in changes {
                let at = at % message.len();
                message[at] = byte;
            }
            message.resize(length, 0xc0);
            if let Some(query) = Query::parse(&message) {
                let response = zone().answer(&query).unwrap_or_else(|| query.failure());
                prop_assert!(response.len() <= 512 && response[..2] == message[..2]);
                prop_assert!(Query::parse(&response).is_none());
            }
        }
    }
}
