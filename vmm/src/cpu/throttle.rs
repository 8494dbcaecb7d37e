//! The schedule of a throttled vCPU, without a clock, a timer or a thread.
//!
//! ```text
//!  BOOTTIME   |0 ms               |10                 |20                 |30
//!  at 70 %    |run 3 ms|  idle    |run 3 ms|  idle    |run 3 ms|  idle    |
//! ```
//!
//! A period begins at every multiple of [`PERIOD_NS`] on the host's clock, for all vCPUs alike: they run and idle
//! together, so that none spins for a lock whose holder is idle. The running part counts from the moment at which the
//! thread wakes up, however late that is; so a guest throttled by 99 % still makes progress on a busy host, and no
//! vCPU gets more than its share for each period that begins.
//!
//! Waiting, and leaving the guest in time, is done in [`crate::cpu::vcpu`].

/// Length of a period: short enough for the guest's own timeouts, long enough that entries and exits cost little.
pub const PERIOD_NS: u64 = 10_000_000;
/// Highest throttle, percent.
pub const PERCENT_MAX: u32 = 99;

/// What a vCPU should do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VcpuSlice {
    /// Run until this time, unless something else ends it; `u64::MAX` without a throttle.
    Run(u64),
    /// Stay idle until this time.
    Idle(u64),
}

/// The position of one vCPU in its schedule.
#[derive(Clone, Copy, Debug, Default)]
pub struct VcpuSchedule {
    /// The throttle for which the idle time was computed.
    percent: u32,
    runs_until: u64,
}

impl VcpuSchedule {
    /// The slice at `now`, with `percent` of the time idle. All times are from one clock, ns.
    pub fn next_slice(&mut self, percent: u32, now: u64) -> VcpuSlice {
        if percent == 0 {
            *self = Self::default();
            return VcpuSlice::Run(u64::MAX);
        }
        let run_ns = PERIOD_NS / 100 * u64::from(100 - percent.min(PERCENT_MAX));
        if self.percent != percent {
            // A new throttle applies immediately, with the running part of the current period.
            self.percent = percent;
            self.runs_until = now - now % PERIOD_NS + run_ns;
        }
        if now < self.runs_until {
            return VcpuSlice::Run(self.runs_until);
        }
        let idle_until = self.runs_until.next_multiple_of(PERIOD_NS);
        if now < idle_until {
            return VcpuSlice::Idle(idle_until);
        }
        self.runs_until = now + run_ns;
        VcpuSlice::Run(self.runs_until)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn a_vcpu_without_a_throttle_runs_without_a_limit() {
        let mut schedule = VcpuSchedule::default();
        assert_eq!(schedule.next_slice(0, 17 * MS), VcpuSlice::Run(u64::MAX));
        schedule.next_slice(90, 18 * MS);
        assert_eq!(schedule.next_slice(0, 19 * MS), VcpuSlice::Run(u64::MAX));
    }

    #[test]
    fn a_vcpu_runs_at_the_beginning_of_each_period_and_then_idles() {
        let mut schedule = VcpuSchedule::default();
        assert_eq!(schedule.next_slice(70, 101 * MS), VcpuSlice::Run(103 * MS));
        assert_eq!(
            schedule.next_slice(70, 102 * MS),
            VcpuSlice::Run(103 * MS),
            "kicked in between"
        );
        assert_eq!(schedule.next_slice(70, 103 * MS), VcpuSlice::Idle(110 * MS));
        assert_eq!(
            schedule.next_slice(70, 109 * MS),
            VcpuSlice::Idle(110 * MS),
            "woken in between"
        );
        assert_eq!(schedule.next_slice(70, 110 * MS), VcpuSlice::Run(113 * MS));
        assert_eq!(schedule.next_slice(70, 113 * MS), VcpuSlice::Idle(120 * MS));
    }

    #[test]
    fn a_throttle_raised_in_the_middle_of_a_period_begins_with_idling() {
        let mut schedule = VcpuSchedule::default();
        assert_eq!(schedule.next_slice(20, 101 * MS), VcpuSlice::Run(108 * MS));
        assert_eq!(schedule.next_slice(90, 104 * MS), VcpuSlice::Idle(110 * MS));
    }

    #[test]
    fn a_vcpu_that_wakes_late_gets_its_full_slice_and_no_more() {
        let mut schedule = VcpuSchedule::default();
        schedule.next_slice(99, 100 * MS);
        assert_eq!(schedule.next_slice(99, 101 * MS), VcpuSlice::Idle(110 * MS));
        assert_eq!(
            schedule.next_slice(99, 119 * MS),
            VcpuSlice::Run(119 * MS + MS / 10)
        );
        assert_eq!(
            schedule.next_slice(99, 119 * MS + MS / 10),
            VcpuSlice::Idle(120 * MS)
        );
    }

    proptest! {
        #[test]
        fn no_vcpu_runs_for_more_than_its_share(
            percent in 1_u32..=99,
            late_us in prop::collection::vec(0_u64..15_000, 1..50),
        ) {
            let (mut schedule, mut now, mut ran) = (VcpuSchedule::default(), 1_000_000 * PERIOD_NS, 0);
            let began = now;
            for late in late_us {
                match schedule.next_slice(percent, now) {
                    VcpuSlice::Run(until) => {
                        prop_assert!(until > now, "a turn that ends before it begins would be for ever");
                        ran += until - now;
                        now = until;
                    }
                    VcpuSlice::Idle(until) => {
                        prop_assert!(until > now && until - now <= PERIOD_NS);
                        now = until + late * 1000;
                    }
                }
            }
            let periods = (now - began).div_ceil(PERIOD_NS);
            prop_assert!(ran <= periods * PERIOD_NS / 100 * u64::from(100 - percent));
        }
    }
}
