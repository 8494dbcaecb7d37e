//! The guest's time across a migration: TSC and kvmclock advance by the real length of the blackout. Pure functions.
//!
//! The only clock that two hosts share is real time, so the time away is the difference of two readings of it. If KVM
//! reads its clock, real time and the TSC at the same instant (`KVM_CLOCK_REALTIME`, `KVM_CLOCK_HOST_TSC`), the TSC
//! follows the algorithm of Linux, Documentation/virt/kvm/devices/vcpu.rst, 4.1 `KVM_VCPU_TSC_OFFSET`; otherwise the
//! saved TSC is advanced by the elapsed time.
//!
//! That page leaves out TSC scaling. If a guest's TSC has another rate than the host's, KVM first converts the host's
//! TSC to the guest's rate and then adds the offset, so both hosts' readings have to be converted as well: see
//! [`at_guest_rate`].
//!
//! The clocks of two hosts can differ by more than the guest was away. The target knows two instants of its own clock
//! between which the guest was saved: the times since then are the upper and the lower limit for the guest's advance.
//! They differ by the duration of the state's transfer.

use crate::sys::time::NS_PER_S;

/// A snapshot may be old, but an age of more than ten years is taken for a wrong clock.
const SNAPSHOT_AGE_NS_MAX: u64 = 10 * 365 * 24 * 3600 * NS_PER_S;

/// What is known about the time a guest was away, apart from the two hosts' clocks.
#[derive(Clone, Copy, Debug)]
pub enum Away {
    /// It was saved between these two instants of this host's clock.
    Since {
        /// The earlier one.
        after: std::time::Instant,
        /// The later one.
        before: std::time::Instant,
    },
    /// It was stored in a file.
    Stored,
}

fn since_ns(instant: std::time::Instant) -> u64 {
    u64::try_from(instant.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

impl Away {
    /// The guest's time between two readings of real time, nanoseconds.
    pub fn elapsed(self, saved_realtime_ns: u64, now_realtime_ns: u64) -> Elapsed {
        let measured = now_realtime_ns.checked_sub(saved_realtime_ns);
        let (least, most) = match self {
            Self::Since { after, before } => (since_ns(before), since_ns(after)),
            Self::Stored => (0, SNAPSHOT_AGE_NS_MAX),
        };
        match measured {
            Some(ns) if (least..=most).contains(&ns) => Elapsed::Measured(ns),
            Some(ns) if ns > most && matches!(self, Self::Since { .. }) => Elapsed::Clamped(most),
            _ => Elapsed::Clamped(least),
        }
    }
}

/// The guest's time while it was away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Elapsed {
    /// The difference of the two hosts' clocks.
    Measured(u64),
    /// The clocks contradict each other; this value is used instead.
    Clamped(u64),
}

impl Elapsed {
    /// Nanoseconds to advance the guest's clocks by.
    pub fn ns(self) -> u64 {
        match self {
            Self::Measured(ns) | Self::Clamped(ns) => ns,
        }
    }
}

/// TSC ticks in `ns` at `khz`.
pub fn ticks(ns: u64, khz: u64) -> u64 {
    let ticks = u128::from(ns) * u128::from(khz) / 1_000_000;
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

/// An instant on a host, as read by KVM: the guest's kvmclock and the host's TSC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instant {
    /// The guest's kvmclock, nanoseconds.
    pub kvmclock_ns: u64,
    /// The host's TSC.
    pub host_tsc: u64,
}

/// A vCPU's TSC, read a little later than an [`Instant`].
#[derive(Clone, Copy, Debug)]
pub struct TscReading {
    /// The value that the guest would read.
    pub value: u64,
    /// The offset contained in it.
    pub offset: i64,
    /// The time since the instant, as far as it is known, nanoseconds.
    pub later_ns: u64,
}

/// Longest time between an instant and the reading of a vCPU's TSC after it. A larger difference between the host's
/// TSC and the guest's without its offset comes from scaling.
const READING_DELAY_NS_MAX: u64 = 100_000_000;

/// The instant with the host's TSC converted to the guest's rate, of `khz`.
///
/// Neither the ratio nor the host's rate is saved, but the guest's TSC without its offset is the converted value. It
/// was read later; if that time is not known, the guest's TSC advances by so much more. Without scaling the result is
/// exact.
pub fn at_guest_rate(instant: Instant, reading: TscReading, khz: u64) -> Instant {
    let converted = reading.value.wrapping_sub(reading.offset.cast_unsigned());
    if converted.wrapping_sub(instant.host_tsc) <= ticks(READING_DELAY_NS_MAX, khz) {
        return instant;
    }
    Instant {
        host_tsc: converted.wrapping_sub(ticks(reading.later_ns, khz)),
        ..instant
    }
}

/// The TSC offset on the target that keeps guest TSC and kvmclock in step: both hosts' instants refer to the same
/// guest clock, so the guest TSC at the target's instant must be the one at the source's plus the guest time between
/// them. The instants are those [at the guest's rate](at_guest_rate).
pub fn target_tsc_offset(source_offset: i64, source: Instant, target: Instant, khz: u64) -> i64 {
    let (guest_ns, ahead) = match target.kvmclock_ns.checked_sub(source.kvmclock_ns) {
        Some(ns) => (ns, true),
        None => (source.kvmclock_ns - target.kvmclock_ns, false),
    };
    let guest_ticks = ticks(guest_ns, khz);
    let base = source_offset.wrapping_add(source.host_tsc.wrapping_sub(target.host_tsc).cast_signed());
    if ahead {
        base.wrapping_add(guest_ticks.cast_signed())
    } else {
        base.wrapping_sub(guest_ticks.cast_signed())
    }
}

/// The value for the TSC's MSR if offsets cannot be set.
pub fn target_tsc(saved_tsc: u64, elapsed_ns: u64, khz: u64) -> u64 {
    saved_tsc.wrapping_add(ticks(elapsed_ns, khz))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_clock_that_jumped_is_ignored() {
        let elapsed = |saved, now| Away::Stored.elapsed(saved, now);
        assert_eq!(elapsed(1_000, 5_000), Elapsed::Measured(4_000));
        assert_eq!(elapsed(5_000, 1_000), Elapsed::Clamped(0));
        assert_eq!(
            elapsed(0, SNAPSHOT_AGE_NS_MAX),
            Elapsed::Measured(SNAPSHOT_AGE_NS_MAX)
        );
        assert_eq!(elapsed(0, SNAPSHOT_AGE_NS_MAX + 1), Elapsed::Clamped(0));
    }

    #[test]
    fn differing_host_clocks_cost_the_guest_at_most_its_time_away() {
        let ago = |seconds| {
            std::time::Instant::now()
                .checked_sub(Duration::from_secs(seconds))
                .unwrap()
        };
        let away = Away::Since {
            after: ago(9),
            before: ago(5),
        };
        let now = 1_000 * NS_PER_S;
        assert_eq!(
            away.elapsed(now - 7 * NS_PER_S, now),
            Elapsed::Measured(7 * NS_PER_S)
        );
        for saved in [now + 300 * NS_PER_S, now - NS_PER_S] {
            let short = away.elapsed(saved, now);
            assert!(
                matches!(short, Elapsed::Clamped(ns) if ns / NS_PER_S == 5),
                "{short:?}"
            );
        }
        let long = away.elapsed(now - 300 * NS_PER_S, now);
        assert!(
            matches!(long, Elapsed::Clamped(ns) if ns / NS_PER_S == 9),
            "{long:?}"
        );
    }

    /// A host whose KVM scales the TSC of a guest with another rate, as `kvm_scale_tsc` does.
    #[derive(Clone, Copy, Debug)]
    struct Host {
        khz: u64,
        tsc: u64,
    }

    impl Host {
        /// The guest's TSC, `later_ns` after the instant of `self.tsc`.
        fn guest_tsc(self, offset: i64, guest_khz: u64, later_ns: u64) -> u64 {
            let tsc = self.tsc + ticks(later_ns, self.khz);
            let ratio = (u128::from(guest_khz) << 48) / u128::from(self.khz);
            let converted = u64::try_from((u128::from(tsc) * ratio) >> 48).unwrap();
            converted.wrapping_add_signed(offset)
        }

        fn reading(self, offset: i64, guest_khz: u64, later_ns: u64) -> TscReading {
            TscReading {
                value: self.guest_tsc(offset, guest_khz, later_ns),
                offset,
                later_ns,
            }
        }
    }

    fn host() -> impl Strategy<Value = Host> {
        // Up for a day to ten years; rates that differ by more than KVM's tolerance, or not at all.
        let khz = (0_u64..8).prop_map(|step| 2_000_000 + step * 300_000);
        (khz, 1_u64 << 47..1 << 59).prop_map(|(khz, tsc)| Host { khz, tsc })
    }

    proptest! {
        #[test]
        fn a_scaled_tsc_advances_by_the_blackout_on_any_host(
            source in host(),
            target in host(),
            guest_step in 0_u64..8,
            offset in any::<i64>(),
            reading_ns in 0_u64..1_000_000,
            blackout_ns in 0_u64..3600 * NS_PER_S,
        ) {
            let khz = 2_000_000 + guest_step * 300_000;
            let instant = |host: Host, kvmclock_ns| Instant { kvmclock_ns, host_tsc: host.tsc };
            // The source does not save when it read the TSC.
            let saved = TscReading { later_ns: 0, ..source.reading(offset, khz, reading_ns) };
            let from = at_guest_rate(instant(source, 7), saved, khz);
            let to = at_guest_rate(instant(target, 7 + blackout_ns), target.reading(99, khz, reading_ns), khz);
            let new = target_tsc_offset(offset, from, to, khz);
            let before = source.guest_tsc(offset, khz, 0);
            let advance = target.guest_tsc(new, khz, 0).wrapping_sub(before);
            let surplus = advance.wrapping_sub(ticks(blackout_ns, khz)).cast_signed();
            let most = ticks(reading_ns, khz).cast_signed();
            // Each conversion rounds down.
            prop_assert!((-8..=most + 8).contains(&surplus), "{surplus} ticks, at most {most}");
            if source.khz == khz && target.khz == khz {
                prop_assert_eq!(surplus, 0);
            }
        }

        #[test]
        fn the_guest_tsc_advances_by_the_guest_time_between_the_instants(
            offset in any::<i64>(),
            source_tsc in any::<u64>(),
            target_tsc in any::<u64>(),
            start_ns in 0u64..1 << 60,
            blackout_ns in 0u64..3600 * NS_PER_S,
            khz in 1_000u64..6_000_000,
        ) {
            let source = Instant { kvmclock_ns: start_ns, host_tsc: source_tsc };
            let target = Instant { kvmclock_ns: start_ns + blackout_ns, host_tsc: target_tsc };
            let new = target_tsc_offset(offset, source, target, khz);
            let before = source_tsc.wrapping_add_signed(offset);
            let after = target_tsc.wrapping_add_signed(new);
            prop_assert_eq!(after.wrapping_sub(before), ticks(blackout_ns, khz));
        }

        #[test]
        fn a_guest_clock_that_is_behind_lowers_the_tsc_offset(
            behind_ns in 1u64..NS_PER_S,
            khz in 1_000u64..6_000_000,
        ) {
            let source = Instant { kvmclock_ns: NS_PER_S, host_tsc: 500 };
            let target = Instant { kvmclock_ns: NS_PER_S - behind_ns, host_tsc: 500 };
            let want = -ticks(behind_ns, khz).cast_signed();
            prop_assert_eq!(target_tsc_offset(0, source, target, khz), want);
        }
    }
}
