//! `IA32_ARCH_CAPABILITIES`, the register in which an Intel CPU says which attacks it withstands.
//!
//! Without it a guest protects itself against all of them, which costs much on a CPU that withstands most. But its bits
//! differ between hosts, and a guest reads it only when it boots: with the value of one host it would stay unprotected
//! on another. So a guest of a level gets a value that is right on every host. Each bit has a name, hosts report the
//! names ([`offered`]), and the guest gets the bits that all hosts have ([`for_guest`]).
//!
//! A guest sees the register only if all hosts have enhanced IBRS: older CPUs withstand so little that it would gain
//! nothing. Whether the guest is told of enhanced IBRS itself is decided in [`super::host`].
//!
//! Bits: Intel, "CPUID Enumeration and Architectural MSRs"; names: `ARCH_CAP_…` in Linux's `msr-index.h`.

/// The register.
pub const ARCH_CAPABILITIES: u32 = 0x10a;
/// Its bit for `IA32_TSX_CTRL`, which no level shows.
pub const TSX_CTRL_MSR: u64 = 1 << 7;

/// The bit of enhanced IBRS, and its name.
pub(super) const IBRS_ALL: (u64, &str) = (1 << 1, "ibrs_all");
/// Return addresses may be predicted from other branches. A guest that assumes this is right on every host, and with
/// enhanced IBRS it costs nothing. Without, Linux would answer RSBA by the slow first IBRS, and no CPU with enhanced IBRS
/// has more than RRSBA.
const RSBA: u64 = 1 << 2;
const RRSBA: u64 = 1 << 19;

/// The other bits of which a level shows those that all hosts have.
struct Bit {
    mask: u64,
    name: &'static str,
    /// Bits that stand in for it if all of them are set: a CPU that is not affected needs no buffers cleared.
    or_all: u64,
}

const fn bit(number: u32, name: &'static str) -> Bit {
    Bit {
        mask: 1 << number,
        name,
        or_all: u64::MAX,
    }
}

const BITS: [Bit; 14] = [
    bit(0, "rdcl_no"),
    bit(4, "ssb_no"),
    bit(5, "mds_no"),
    bit(6, "pschange_mc_no"),
    bit(13, "sbdr_ssdp_no"),
    bit(14, "fbsdp_no"),
    bit(15, "psdp_no"),
    Bit {
        or_all: 1 << 13 | 1 << 14 | 1 << 15,
        ..bit(17, "fb_clear")
    },
    bit(20, "bhi_no"),
    bit(24, "pbrsb_no"),
    bit(26, "gds_no"),
    bit(27, "rfds_no"),
    Bit {
        or_all: 1 << 27,
        ..bit(28, "rfds_clear")
    },
    bit(62, "its_no"),
];

impl Bit {
    /// Whether a guest that was told this bit is right on a CPU with this register.
    fn holds(&self, register: u64) -> bool {
        register & self.mask != 0 || register & self.or_all == self.or_all
    }
}

/// The names of what a CPU with this register has; none without enhanced IBRS.
pub fn offered(register: u64) -> Vec<&'static str> {
    if register & IBRS_ALL.0 == 0 {
        return Vec::new();
    }
    held(register)
}

/// The names of what a CPU with this register has. A guest of the profile `host` is told all of it.
pub(super) fn held(register: u64) -> Vec<&'static str> {
    let ibrs = (register & IBRS_ALL.0 != 0).then_some(IBRS_ALL.1);
    let held = BITS.iter().filter(|bit| bit.holds(register));
    ibrs.into_iter().chain(held.map(|bit| bit.name)).collect()
}

/// The register of a guest that is shown `names`, as far as this host has them, and enhanced IBRS if `with_ibrs`. `None`:
/// the guest does not see it.
pub fn for_guest(names: &[String], here: u64, with_ibrs: bool) -> Option<u64> {
    let offered = offered(here);
    let is_shown = |name: &str| offered.contains(&name) && names.iter().any(|shown| shown == name);
    let ibrs = (with_ibrs && here & IBRS_ALL.0 != 0).then_some(IBRS_ALL.0 | RSBA);
    let shown = BITS.iter().filter(|bit| is_shown(bit.name)).map(|bit| bit.mask);
    let register = shown.chain(ibrs).reduce(|register, mask| register | mask);
    register.map(|register| register | RRSBA)
}

/// The names of what the guest was told by its register `seen`, and this host's CPU lacks. `may_use_ibrs`: enhanced IBRS
/// protects this guest here.
pub fn missing(seen: u64, here: u64, may_use_ibrs: bool) -> Vec<&'static str> {
    let has_ibrs = may_use_ibrs && here & IBRS_ALL.0 != 0;
    let ibrs = (seen & IBRS_ALL.0 != 0 && !has_ibrs).then_some(IBRS_ALL.1);
    let told = BITS.iter().filter(|bit| seen & bit.mask != 0 && !bit.holds(here));
    ibrs.into_iter().chain(told.map(|bit| bit.name)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cpu::profile::tests::owned;

    #[test]
    fn a_guest_sees_the_register_only_where_all_hosts_have_enhanced_ibrs() {
        let (old, new) = (0b1, 0b11);
        assert!(offered(old).is_empty());
        assert_eq!(offered(new), ["ibrs_all", "rdcl_no"]);
        assert_eq!(for_guest(&[], new, false), None);
        assert_eq!(for_guest(&owned(&["ibrs_all", "rdcl_no"]), old, true), None);
        let all = for_guest(&owned(&["ibrs_all", "rdcl_no", "mds_no", "unknown"]), new, true);
        assert_eq!(all, Some(new | RSBA | RRSBA));
    }

    #[test]
    fn a_cpu_that_is_not_affected_stands_in_for_one_that_clears_its_buffers() {
        let (clears, is_immune) = (IBRS_ALL.0 | 1 << 28, IBRS_ALL.0 | 1 << 27);
        let common = owned(&["ibrs_all", "rfds_clear"]);
        for here in [clears, is_immune] {
            assert!(offered(here).contains(&"rfds_clear"));
            let told = for_guest(&common, here, true).unwrap();
            assert_eq!(told & (1 << 27 | 1 << 28), 1 << 28, "it clears them everywhere");
        }
        assert_eq!(missing(is_immune, clears, true), ["rfds_no"]);
        assert_eq!(missing(IBRS_ALL.0, 0, true), ["ibrs_all"]);
    }

    proptest! {
        #[test]
        fn what_a_guest_is_told_holds_on_every_host_wherever_it_boots(hosts in proptest::collection::vec(any::<u64>(), 1..5)) {
            let mut common = offered(hosts[0]);
            common.retain(|name| hosts.iter().all(|host| offered(*host).contains(name)));
            let common = owned(&common);
            for boots_on in &hosts {
                let told = for_guest(&common, *boots_on, !common.is_empty());
                prop_assert_eq!(told.is_some(), hosts.iter().all(|host| host & IBRS_ALL.0 != 0));
                for host in &hosts {
                    prop_assert_eq!(missing(told.unwrap_or_default(), *host, true), Vec::<&str>::new());
                }
            }
        }
    }
}
