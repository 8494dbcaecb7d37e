//! Negotiates and validates the migration parameters before any page is sent. Pure functions for the state machines.

use std::ops::RangeInclusive;

use drover_proto::cpu::can_go_on;
use drover_proto::{ApiError, Code};

use crate::codec::{Hello, HelloAck, MemoryRegion, REGIONS_MAX, bad_frame};
use crate::pages::{Layout, PAGE_SIZE, Region};

/// Protocol versions that this build speaks.
pub const VERSIONS: RangeInclusive<u32> = 2..=2;
/// Maximum number of streams for pages.
pub const STREAMS_MAX: u32 = 32;
/// Length of the token that binds a stream to its migration, in bytes.
pub const TOKEN_BYTES: usize = 32;

/// Optional features within a protocol version, one bit each. The source offers features, and the target accepts those
/// that it supports. Only accepted features are used. A peer that lacks one of [`feature::REQUIRED`] is refused,
/// except in a local hand-over.
pub mod feature {
    /// A page may be sent for the first time after round 1. The target checks for completeness at the end.
    pub const LATE_PAGES: u32 = 1;
    /// The VM may run at the target before all its pages have arrived. Offered only if the user allows post-copy.
    pub const POST_COPY: u32 = 2;
    /// Pages may come on a page stream as a list followed by their content.
    pub const PAGE_LISTS: u32 = 4;
    /// The state follows the last round of a pre-copy at once, and that round is not acknowledged. Padding may come during
    /// the rounds before.
    pub const EARLY_STATE: u32 = 1 << 15;
    /// A post-copy continues on a new control channel if the first one breaks.
    pub const RECONNECT: u32 = 128;
    /// The missing pages of a post-copy are named in `Discard` frames, most of them before the pause. VMMs of 0.3.0
    /// do that only if the bit is set; this build always does.
    pub const EARLY_DISCARD: u32 = 256;
    /// Post-copy and the features that extend it.
    pub const ALL_POST_COPY: u32 = POST_COPY | RECONNECT | EARLY_DISCARD;
    /// The changed blocks of the disks may come on the control channel. Offered only for a VM that sends them.
    pub const CHANGED_BLOCKS: u32 = 1 << 16;
    /// Pages of the next round may follow the end of a round on a page stream before that round is acknowledged.
    pub const OVERLAPPING_ROUNDS: u32 = 1 << 17;
    /// Some page streams are a reserve, so the target reports only those that have carried pages. Offered only by a source
    /// that has a reserve.
    pub const RESERVE_STREAMS: u32 = 1 << 18;
    /// The guest's CPU is described before the first round and the pause, and the state leaves out what was described
    /// and the zeroes at the end of each XSAVE area. Offered only for a VM that can do so.
    pub const CPU_DESCRIPTION: u32 = 1 << 19;
    /// All features of this build for transferring memory and state.
    pub const ALL: u32 = REQUIRED | ALL_POST_COPY | ENCODED;
    /// The features that every VMM since 0.3.0 offers and accepts. All older ones lack [`OVERLAPPING_ROUNDS`].
    pub const REQUIRED: u32 = LATE_PAGES | PAGE_LISTS | EARLY_STATE | OVERLAPPING_ROUNDS;
    /// Pages may come compressed with LZ4.
    pub const LZ4: u32 = 16;
    /// Pages may come compressed with Zstandard.
    pub const ZSTD: u32 = 32;
    /// Pages may be sent as deltas from the second round on.
    pub const DELTAS: u32 = 64;
    /// All page encodings other than the plain one.
    pub const ENCODED: u32 = LZ4 | ZSTD | DELTAS;
}

/// The highest protocol version that both sides support.
pub fn negotiate(ours: RangeInclusive<u32>, theirs: RangeInclusive<u32>) -> Result<u32, ApiError> {
    let version = *ours.end().min(theirs.end());
    if ours.contains(&version) && theirs.contains(&version) {
        return Ok(version);
    }
    let older = if theirs.end() < ours.start() {
        "the peer's host"
    } else {
        "this host"
    };
    Err(ApiError::new(
        Code::ProtocolVersion,
        format!(
            "this VMM supports versions {} to {} of the migration protocol, its peer {} to {}: upgrade {older}",
            ours.start(),
            ours.end(),
            theirs.start(),
            theirs.end()
        ),
    ))
}

/// The target's configuration, against which the source's `Hello` is checked.
#[derive(Clone, Debug)]
pub struct Expected {
    /// Supported protocol versions.
    pub versions: RangeInclusive<u32>,
    /// The migration's id.
    pub migration: String,
    /// The VM's name.
    pub vm: String,
    /// The source's host.
    pub from_host: String,
    /// The epoch of the target.
    pub epoch: u64,
    /// The target's memory.
    pub layout: Layout,
    /// Highest version of the save-state that can be read.
    pub device_model: u32,
    /// The CPU profile's name.
    pub cpu_profile: String,
    /// CPUID vendor string of this host's CPU.
    pub cpu_vendor: String,
    /// Whether pages may come unencrypted.
    pub plaintext: bool,
    /// Whether this is a VMM upgrade on one host, which passes the memory instead of sending pages.
    pub local: bool,
    /// Random token, unique to this migration, that page streams must present.
    pub token: [u8; TOKEN_BYTES],
    /// Whether the VM can be received by post-copy, or why not.
    pub post_copy: Result<(), ApiError>,
}

/// The transfer parameters negotiated in the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Negotiated {
    /// The negotiated protocol version.
    pub version: u32,
    /// Number of page streams; 0: pages are sent on the control channel.
    pub streams: u32,
    /// Whether the page streams are unencrypted (no TLS).
    pub plaintext: bool,
    /// The negotiated feature bits; see [`feature`].
    pub features: u32,
    /// Whether no page is sent, because the target takes over the memory itself.
    pub local: bool,
}

/// Checks the source's hello; returns the negotiated parameters.
pub fn check(hello: &Hello, expected: &Expected) -> Result<Negotiated, ApiError> {
    let version = negotiate(expected.versions.clone(), hello.version_min..=hello.version_max)?;
    check_required(
        hello,
        hello.features,
        "source",
        "once its host has a newer VMM, run `ctl vm upgrade`, or stop and start the VM",
    )?;
    same(Code::Denied, "migration", &hello.migration, &expected.migration)?;
    same(Code::Denied, "vm", &hello.vm, &expected.vm)?;
    same(Code::Denied, "from_host", &hello.from_host, &expected.from_host)?;
    let before = expected.epoch.checked_sub(1);
    if hello.target_epoch != expected.epoch || Some(hello.source_epoch) != before {
        return Err(ApiError::new(
            Code::StaleEpoch,
            format!(
                "the source offers {} of epoch {} for epoch {}, this VMM was started for epoch {}",
                hello.vm, hello.source_epoch, hello.target_epoch, expected.epoch
            ),
        )
        .field("target_epoch"));
    }
    if hello.page_size as usize != PAGE_SIZE {
        return Err(refused(
            "page_size",
            format!(
                "the source's pages have {} bytes, expected {PAGE_SIZE}",
                hello.page_size
            ),
        ));
    }
    if hello.regions != regions(&expected.layout) || hello.regions.len() > REGIONS_MAX {
        return Err(refused(
            "regions",
            format!(
                "the source's memory layout ({}) differs from this VMM's ({})",
                sketch(&hello.regions),
                sketch(&regions(&expected.layout))
            ),
        ));
    }
    if hello.device_model == 0 || hello.device_model > expected.device_model {
        return Err(refused(
            "device_model",
            format!(
                "the source saves device model {}, this VMM reads 1 to {}: upgrade this host first",
                hello.device_model, expected.device_model
            ),
        ));
    }
    same(
        Code::TargetFailed,
        "cpu_profile",
        &hello.cpu_profile,
        &expected.cpu_profile,
    )?;
    // Skip the check for a guest without a known vendor, and for upgrades, which stay on their host.
    if !hello.local && !hello.cpu_vendor.is_empty() && !can_go_on(&hello.cpu_vendor, &expected.cpu_vendor) {
        return Err(refused(
            "cpu_vendor",
            format!(
                "the guest was started on a CPU of {:?}, this host's is of {:?}, which has other instructions and registers: \
                 move it to a host with a CPU of the same vendor, or stop and start it",
                hello.cpu_vendor, expected.cpu_vendor
            ),
        ));
    }
    if hello.local != expected.local {
        let means = |local| if local { "handed over" } else { "sent" };
        let message = format!(
            "the source wants the memory to be {}, but this VMM expects it to be {}",
            means(hello.local),
            means(expected.local)
        );
        return Err(ApiError::new(Code::Denied, message).field("local"));
    }
    let known = match expected.post_copy {
        Ok(()) if !expected.local => feature::ALL,
        _ => feature::ALL & !feature::ALL_POST_COPY,
    };
    let of_some_sources = feature::CHANGED_BLOCKS | feature::RESERVE_STREAMS | feature::CPU_DESCRIPTION;
    let features = hello.features & (known | of_some_sources);
    if hello.streams == 0 || hello.local {
        return Ok(Negotiated {
            version,
            features,
            local: hello.local,
            ..Negotiated::default()
        });
    }
    if hello.plaintext && !expected.plaintext {
        return Err(ApiError::new(
            Code::Denied,
            "the source wants to send pages unencrypted, but this VMM accepts only encrypted pages",
        )
        .field("plaintext"));
    }
    Ok(Negotiated {
        version,
        streams: hello.streams.min(STREAMS_MAX),
        plaintext: hello.plaintext,
        features,
        local: false,
    })
}

/// Converts a memory layout to the regions of a `Hello`.
pub fn regions(layout: &[Region]) -> Vec<MemoryRegion> {
    layout
        .iter()
        .map(|region| MemoryRegion {
            gpa: region.gpa,
            len: region.len,
        })
        .collect()
}

/// Number of pages of guest memory; refuses a layout that is not made of whole pages in ascending order.
pub fn total_pages(layout: &[Region]) -> Result<u64, ApiError> {
    let page = PAGE_SIZE as u64;
    let (mut end, mut pages) = (0_u64, 0_u64);
    for region in layout {
        let sound = region.gpa >= end
            && region.len > 0
            && region.gpa.is_multiple_of(page)
            && region.len.is_multiple_of(page);
        let (true, Some(next)) = (sound, region.gpa.checked_add(region.len)) else {
            return Err(ApiError::new(
                Code::Internal,
                format!(
                    "guest memory has the region {region:?}, which is empty, not of whole pages, or out of order"
                ),
            ));
        };
        end = next;
        pages += region.len / page;
    }
    if pages == 0 || layout.len() > REGIONS_MAX {
        return Err(ApiError::new(
            Code::Internal,
            format!(
                "guest memory has {} regions, a migration supports 1 to {REGIONS_MAX}",
                layout.len()
            ),
        ));
    }
    Ok(pages)
}

/// Validates the target's `HelloAck` against the source's offer.
pub fn check_ack(ack: &HelloAck, hello: &Hello) -> Result<Negotiated, ApiError> {
    let offered = hello.version_min..=hello.version_max;
    if !offered.contains(&ack.version) {
        return Err(bad_frame(format!(
            "the target chose version {}, {} to {} were offered",
            ack.version,
            offered.start(),
            offered.end()
        )));
    }
    let streams_max = if hello.local { 0 } else { hello.streams };
    if ack.streams > streams_max || (ack.streams > 0 && ack.token.len() != TOKEN_BYTES) {
        return Err(bad_frame(format!(
            "the target agreed to {} streams with a token of {} bytes, expected at most {streams_max} \
             streams and a token of {TOKEN_BYTES} bytes",
            ack.streams,
            ack.token.len()
        )));
    }
    if ack.features & !hello.features != 0 {
        return Err(bad_frame(format!(
            "the target agreed to features {:#x}, {:#x} were offered",
            ack.features, hello.features
        )));
    }
    check_required(
        hello,
        ack.features,
        "target",
        "upgrade its host, or choose another target",
    )?;
    Ok(Negotiated {
        version: ack.version,
        streams: ack.streams,
        plaintext: ack.streams > 0 && hello.plaintext,
        features: ack.features,
        local: hello.local,
    })
}

/// A local hand-over sends no pages, and negotiates no features.
fn check_required(hello: &Hello, features: u32, peer: &str, remedy: &str) -> Result<(), ApiError> {
    if hello.local || features & feature::REQUIRED == feature::REQUIRED {
        return Ok(());
    }
    let message = format!("the {peer}'s VMM is too old, expected version 0.3.0 or newer: {remedy}");
    Err(ApiError::new(Code::ProtocolVersion, message))
}

fn same(code: Code, field: &str, found: &str, due: &str) -> Result<(), ApiError> {
    if found == due {
        return Ok(());
    }
    let message = format!("the source offers {field} {found:?}, this VMM was started for {due:?}");
    Err(ApiError::new(code, message).field(field))
}

fn refused(field: &str, message: String) -> ApiError {
    ApiError::new(Code::TargetFailed, message).field(field)
}

/// Formats the first few regions for an error message.
fn sketch(regions: &[MemoryRegion]) -> String {
    const SHOWN: usize = 4;
    let shown: Vec<_> = regions
        .iter()
        .take(SHOWN)
        .map(|r| format!("{} bytes at {:#x}", r.len, r.gpa))
        .collect();
    let more = if regions.len() > SHOWN { ", …" } else { "" };
    format!("{}{more}", shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_common_version_is_chosen() {
        for (ours, theirs, version) in [
            (1..=1, 1..=1, 1),
            (1..=3, 2..=5, 3),
            (2..=5, 1..=3, 3),
            (1..=9, 4..=4, 4),
            (7..=7, 1..=9, 7),
        ] {
            assert_eq!(
                negotiate(ours.clone(), theirs.clone()),
                Ok(version),
                "{ours:?} with {theirs:?}"
            );
        }
    }

    #[test]
    fn a_version_mismatch_names_the_host_to_upgrade() {
        for (ours, theirs, advice) in [
            (2..=3, 1..=1, "upgrade the peer's host"),
            (1..=1, 2..=3, "upgrade this host"),
            (1..=3, RangeInclusive::new(9, 2), "upgrade"),
            (1..=3, 0..=0, "upgrade the peer's host"),
        ] {
            let fault = negotiate(ours, theirs).unwrap_err();
            assert_eq!(fault.code, Code::ProtocolVersion);
            assert!(fault.message.contains(advice), "{fault}");
        }
    }

    fn expected() -> Expected {
        Expected {
            versions: VERSIONS,
            migration: "m1".into(),
            vm: "vm1".into(),
            from_host: "host1".into(),
            epoch: 2,
            layout: vec![
                Region { gpa: 0, len: 0x8000 },
                Region {
                    gpa: 0x10_0000,
                    len: 0x1000,
                },
            ],
            device_model: 2,
            cpu_profile: "baseline".into(),
            cpu_vendor: "GenuineIntel".into(),
            plaintext: false,
            local: false,
            token: [7; TOKEN_BYTES],
            post_copy: Ok(()),
        }
    }

    fn hello() -> Hello {
        Hello {
            version_min: 2,
            version_max: 2,
            streams: 40,
            plaintext: false,
            local: false,
            migration: "m1".into(),
            vm: "vm1".into(),
            from_host: "host1".into(),
            source_epoch: 1,
            target_epoch: 2,
            page_size: 4096,
            regions: regions(&expected().layout),
            device_model: 1,
            cpu_profile: "baseline".into(),
            cpu_vendor: "GenuineIntel".into(),
            features: u32::MAX,
        }
    }

    #[test]
    fn a_matching_hello_is_accepted() {
        let agreed = Negotiated {
            version: 2,
            streams: STREAMS_MAX,
            plaintext: false,
            features: feature::ALL
                | feature::CHANGED_BLOCKS
                | feature::RESERVE_STREAMS
                | feature::CPU_DESCRIPTION,
            local: false,
        };
        assert_eq!(check(&hello(), &expected()), Ok(agreed));
    }

    #[test]
    fn a_peer_from_before_the_previous_release_is_refused_with_a_remedy() {
        let features = feature::ALL & !feature::OVERLAPPING_ROUNDS;
        let ack = HelloAck {
            version: 2,
            features,
            ..HelloAck::default()
        };
        for (outcome, remedy) in [
            (
                check(&Hello { features, ..hello() }, &expected()),
                "stop and start the VM",
            ),
            (check_ack(&ack, &hello()), "upgrade its host"),
        ] {
            let fault = outcome.unwrap_err();
            assert!(
                fault.code == Code::ProtocolVersion && fault.message.contains(remedy),
                "{fault}"
            );
        }
    }

    #[test]
    fn pages_are_unencrypted_only_if_both_sides_are_configured_so() {
        let wants = Hello {
            plaintext: true,
            ..hello()
        };
        let fault = check(&wants, &expected()).unwrap_err();
        assert_eq!((fault.code, fault.field.as_str()), (Code::Denied, "plaintext"));
        let told = Expected {
            plaintext: true,
            ..expected()
        };
        assert!(check(&wants, &told).unwrap().plaintext);
        assert!(!check(&hello(), &told).unwrap().plaintext);
    }

    #[test]
    fn upgrade_hello_requires_an_upgrade_target_and_uses_no_streams() {
        let hands_over = Hello {
            local: true,
            ..hello()
        };
        let on_this_host = Expected {
            local: true,
            ..expected()
        };
        for (hello, expected) in [(&hands_over, &expected()), (&hello(), &on_this_host)] {
            let fault = check(hello, expected).unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (Code::Denied, "local"));
        }
        let agreed = check(&hands_over, &on_this_host).unwrap();
        assert_eq!((agreed.local, agreed.streams), (true, 0));
        let ack = HelloAck {
            version: 2,
            streams: 1,
            token: vec![1; TOKEN_BYTES],
            ..HelloAck::default()
        };
        assert_eq!(check_ack(&ack, &hands_over).unwrap_err().code, Code::BadFrame);
    }

    #[test]
    fn an_ack_that_exceeds_the_offer_is_rejected() {
        let ack = |version, streams, token| HelloAck {
            version,
            streams,
            token: vec![1; token],
            features: feature::REQUIRED,
            ..HelloAck::default()
        };
        assert_eq!(check_ack(&ack(2, 3, TOKEN_BYTES), &hello()).unwrap().streams, 3);
        assert_eq!(check_ack(&ack(2, 0, 0), &hello()).unwrap().streams, 0);
        for wrong in [
            ack(1, 0, 0),
            ack(3, 0, 0),
            ack(2, 41, TOKEN_BYTES),
            ack(2, 1, TOKEN_BYTES - 1),
            ack(2, 1, 0),
        ] {
            assert_eq!(
                check_ack(&wrong, &hello()).unwrap_err().code,
                Code::BadFrame,
                "{wrong:?}"
            );
        }
        let unasked = HelloAck {
            features: 1 << 31,
            ..ack(2, 0, 0)
        };
        let offer = Hello {
            features: feature::ALL,
            ..hello()
        };
        assert_eq!(check_ack(&unasked, &offer).unwrap_err().code, Code::BadFrame);
    }

    #[test]
    fn a_mismatched_hello_is_rejected_with_the_field_name() {
        type Change = fn(&mut Hello);
        let cases: [(Change, Code, &str); 11] = [
            (|h| h.version_min = 9, Code::ProtocolVersion, ""),
            (|h| h.migration = "m2".into(), Code::Denied, "migration"),
            (|h| h.vm = "vm2".into(), Code::Denied, "vm"),
            (|h| h.from_host = "host3".into(), Code::Denied, "from_host"),
            (|h| h.target_epoch = 3, Code::StaleEpoch, "target_epoch"),
            (|h| h.source_epoch = 0, Code::StaleEpoch, "target_epoch"),
            (|h| h.page_size = 65536, Code::TargetFailed, "page_size"),
            (|h| h.regions.truncate(1), Code::TargetFailed, "regions"),
            (|h| h.device_model = 3, Code::TargetFailed, "device_model"),
            (
                |h| h.cpu_profile = "host".into(),
                Code::TargetFailed,
                "cpu_profile",
            ),
            (
                |h| h.cpu_vendor = "AuthenticAMD".into(),
                Code::TargetFailed,
                "cpu_vendor",
            ),
        ];
        for (change, code, field) in cases {
            let mut hello = hello();
            change(&mut hello);
            if hello.version_min == 9 {
                hello.version_max = 9;
            }
            let fault = check(&hello, &expected()).unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (code, field), "{fault}");
        }
    }

    #[test]
    fn a_layout_with_invalid_regions_is_refused() {
        assert_eq!(total_pages(&expected().layout), Ok(9));
        for layout in [
            vec![],
            vec![Region { gpa: 0, len: 0 }],
            vec![Region { gpa: 0, len: 4097 }],
            vec![Region { gpa: 1, len: 4096 }],
            vec![Region { gpa: 0, len: 8192 }, Region { gpa: 4096, len: 4096 }],
            vec![Region {
                gpa: u64::MAX - 4095,
                len: 4096,
            }],
        ] {
            assert!(total_pages(&layout).is_err(), "{layout:?}");
        }
    }
}
