//! The ways in which QEMU can be configured to migrate, as QMP capabilities and parameters (QEMU's `qapi/migration.json`).
//!
//! Source and target get the same settings. `multifd-clean-tls-termination` keeps its default, which is right when both
//! run the same version.

use serde_json::{Value, json};

use crate::DOWNTIME_MS;
use crate::peer::Version;
use crate::result::Side;
use crate::workload::{Activity, Workload};

/// QEMU's second downtime limit, about Drover's usual blackout. QEMU stops the guest as soon as the rest fits its limit, while
/// Drover sends further rounds, so only this limit compares total times for a similar pause.
pub const SHORT_DOWNTIME_MS: u32 = 15;

/// No limit: QEMU's own default is 128 MiB/s.
const BANDWIDTH_MAX: u64 = 1 << 40;

/// Bounds of the number of multifd channels, which is otherwise the number of processors. QEMU's default is 2.
const CHANNELS_MIN: usize = 2;
const CHANNELS_MAX: usize = 8;

/// The first throttle of auto-converge, percent. QEMU's default is 20, and it adds 10 at most every two seconds, so a guest that
/// writes flat out would wait many seconds for a throttle that has an effect.
const THROTTLE_INITIAL_PERCENT: u32 = 80;

/// The first version in which multifd's threads can detect zero pages. Before it the main migration thread does.
const ZERO_PAGE_DETECTION_SINCE: Version = Version(9, 0, 0);

/// The first version with the capability `zero-copy-send`.
const ZERO_COPY_SINCE: Version = Version(7, 1, 0);

const AUTO_CONVERGE: &str = "auto-converge";
const MULTIFD: &str = "multifd";
const XBZRLE: &str = "xbzrle";
const ZERO_COPY: &str = "zero-copy-send";
const CAPABILITIES: [&str; 4] = [MULTIFD, AUTO_CONVERGE, XBZRLE, ZERO_COPY];

/// One way to migrate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Configuration {
    /// The name for `--peer` and in the results.
    pub name: &'static str,
    capabilities: &'static [&'static str],
    /// The value of `multifd-compression`.
    compression: &'static str,
    /// The side that its runs count for.
    pub side: Side,
}

/// All configurations in the order of their trials. The first one always converges, so it gives the others their time limit.
pub const ALL: [Configuration; 7] = [
    Configuration::new("multifd-auto-converge", &[MULTIFD, AUTO_CONVERGE]),
    Configuration::new("multifd", &[MULTIFD]),
    Configuration::new("multifd-zero-copy", &[MULTIFD, ZERO_COPY]),
    Configuration::new("auto-converge", &[AUTO_CONVERGE]),
    Configuration::new("plain", &[]),
    Configuration {
        compression: "zstd",
        ..Configuration::new("multifd-zstd", &[MULTIFD])
    },
    Configuration::new("xbzrle", &[XBZRLE]),
];

/// QEMU without any capability. It lacks only the default's bandwidth limit.
pub const DEFAULT: Configuration = Configuration {
    side: Side::QemuDefault,
    ..Configuration::new("plain", &[])
};

impl Configuration {
    const fn new(name: &'static str, capabilities: &'static [&'static str]) -> Self {
        Self {
            name,
            capabilities,
            compression: "none",
            side: Side::Qemu,
        }
    }

    /// The same with [`SHORT_DOWNTIME_MS`], and with auto-converge, without which a busy guest might never meet that limit.
    pub fn with_short_downtime(self) -> Self {
        Self {
            side: Side::QemuShort,
            ..self
        }
    }

    /// The configuration with this name.
    pub fn named(name: &str) -> Option<Self> {
        ALL.into_iter().find(|configuration| configuration.name == name)
    }

    fn has(&self, capability: &str) -> bool {
        self.capabilities.contains(&capability)
            || (self.side == Side::QemuShort && capability == AUTO_CONVERGE)
    }

    /// Why this QEMU cannot use the configuration for the workload, if it cannot.
    pub fn unavailable(&self, workload: &Workload, version: Version) -> Option<String> {
        match self.has(ZERO_COPY) {
            true if !workload.is_peer_plaintext() => Some("not available with TLS".to_owned()),
            true if version < ZERO_COPY_SINCE => Some(format!("needs QEMU {ZERO_COPY_SINCE}")),
            _ => None,
        }
    }

    /// Why a trial would only repeat that of another configuration, if it would.
    pub fn redundant(&self, workload: &Workload) -> Option<String> {
        let for_rewritten_pages = self.has(AUTO_CONVERGE) || self.has(XBZRLE);
        let writes_little = match workload.activity {
            Activity::Idle => true,
            Activity::Paced => workload.image.is_some(),
            Activity::FlatOut => false,
        };
        (for_rewritten_pages && writes_little).then(|| "no effect on a guest that writes little".to_owned())
    }

    /// The arguments of `migrate-set-capabilities` that switch its capabilities on or off.
    pub fn capabilities(&self, state: bool) -> Value {
        let entry = |capability: &str| json!({"capability": capability, "state": state});
        let used = CAPABILITIES.into_iter().filter(|capability| self.has(capability));
        json!({"capabilities": used.map(entry).collect::<Vec<_>>()})
    }

    /// The arguments of `migrate-set-parameters`, without those of TLS.
    pub fn parameters(&self, workload: &Workload, version: Version, processors: usize) -> Value {
        let mut parameters = json!({
            "max-bandwidth": BANDWIDTH_MAX,
            "downtime-limit": DOWNTIME_MS,
            "multifd-compression": self.compression,
        });
        if self.side == Side::QemuShort {
            parameters["downtime-limit"] = json!(SHORT_DOWNTIME_MS);
        }
        if self.has(MULTIFD) {
            parameters["multifd-channels"] = json!(processors.clamp(CHANNELS_MIN, CHANNELS_MAX));
            if version >= ZERO_PAGE_DETECTION_SINCE {
                parameters["zero-page-detection"] = json!("multifd");
            }
        }
        if self.has(AUTO_CONVERGE) {
            parameters["cpu-throttle-initial"] = json!(THROTTLE_INITIAL_PERCENT);
        }
        if self.has(XBZRLE) {
            // Room for every page of the guest; the size must be a power of two.
            parameters["xbzrle-cache-size"] = json!(workload.populated_mib.next_power_of_two() << 20);
        }
        parameters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    const NEW: Version = Version(10, 0, 2);
    const OLD: Version = Version(7, 0, 0);

    fn tried(name: &str, version: Version) -> Vec<&'static str> {
        let workload = workload::named(name).unwrap();
        let is_tried = |one: &Configuration| {
            one.unavailable(&workload, version).is_none() && one.redundant(&workload).is_none()
        };
        ALL.into_iter().filter(is_tried).map(|one| one.name).collect()
    }

    #[test]
    fn idle_guest_needs_neither_throttle_nor_deltas() {
        assert_eq!(tried("idle", NEW), ["multifd", "plain", "multifd-zstd"]);
    }

    #[test]
    fn zero_copy_needs_plaintext_and_a_recent_qemu() {
        assert_eq!(tried("hot-64M-plaintext", NEW).len(), ALL.len());
        assert!(!tried("hot-64M-plaintext", OLD).contains(&"multifd-zero-copy"));
        assert!(!tried("hot-64M", NEW).contains(&"multifd-zero-copy"));
    }

    #[test]
    fn old_qemu_gets_multifd_without_zero_page_detection() {
        let (multifd, idle) = (Configuration::named("multifd").unwrap(), workload::ALL[0]);
        let new = multifd.parameters(&idle, NEW, 64);
        assert_eq!(new["zero-page-detection"], "multifd");
        assert_eq!(new["multifd-channels"], CHANNELS_MAX);
        let old = multifd.parameters(&idle, OLD, 1);
        assert_eq!(old.get("zero-page-detection"), None);
        assert_eq!(old["multifd-channels"], CHANNELS_MIN);
    }

    #[test]
    fn short_downtime_lowers_the_limit_and_adds_auto_converge() {
        let usual = Configuration::named("multifd").unwrap();
        let short = usual.with_short_downtime();
        for (configuration, side, limit_ms) in [(usual, Side::Qemu, 100), (short, Side::QemuShort, 15)] {
            let parameters = configuration.parameters(&workload::ALL[0], NEW, 2);
            assert_eq!(parameters["downtime-limit"], limit_ms);
            assert_eq!(configuration.side, side);
        }
        let throttled = Configuration::named("multifd-auto-converge").unwrap();
        assert_eq!(short.capabilities(true), throttled.capabilities(true));
        assert_ne!(usual.capabilities(true), throttled.capabilities(true));
    }

    #[test]
    fn xbzrle_cache_is_a_power_of_two_that_holds_the_guest() {
        let guest = Workload {
            populated_mib: 768,
            ..workload::PLAIN
        };
        let parameters = Configuration::named("xbzrle").unwrap().parameters(&guest, NEW, 2);
        assert_eq!(parameters["xbzrle-cache-size"], 1 << 30);
    }
}
