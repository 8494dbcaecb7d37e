//! The target's result after receiving a VM. The VMM completes the receipt once the guest runs.

use std::time::{Duration, Instant};

use drover_proto::v1::Receipt;

/// Everything was received, verified and restored, and Ready was sent.
#[derive(Clone, Debug)]
pub struct Received {
    /// The receipt so far: the blackout's `commit`, `resume`, `total` and `total_ms` are still to come.
    pub receipt: Receipt,
    /// Time at which the VM's state was restored. The `commit` duration is measured from this time.
    pub ready_at: Instant,
    /// Time from the source's connect to the start of the pause.
    pub before_blackout: Duration,
}

impl Received {
    /// The whole receipt. `granted_at`: when the grant for the new epoch came in; `running_at`: when the vCPUs ran.
    pub fn finish(self, granted_at: Instant, running_at: Instant) -> Receipt {
        let mut receipt = self.receipt;
        let mut blackout = receipt.blackout_us.unwrap_or_default();
        blackout.commit = micros(granted_at.saturating_duration_since(self.ready_at));
        blackout.resume = micros(running_at.saturating_duration_since(granted_at));
        blackout.total = [
            blackout.pause,
            blackout.last_pages,
            blackout.state,
            blackout.commit,
            blackout.resume,
        ]
        .into_iter()
        .fold(0, u64::saturating_add);
        receipt.blackout_us = Some(blackout);
        let mut total_us = micros(self.before_blackout).saturating_add(blackout.total);
        if let Some(post_copy) = &mut receipt.post_copy {
            // The duration was measured from Ready, so subtract the rest of the blackout.
            post_copy.duration_us = post_copy
                .duration_us
                .saturating_sub(blackout.commit.saturating_add(blackout.resume));
            total_us = total_us.saturating_add(post_copy.duration_us);
        }
        receipt.total_ms = total_us / 1000;
        receipt
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::PostCopyReceipt;

    use super::*;

    #[test]
    fn receipt_total_time_includes_the_post_copy_phase() {
        let (ready_at, ms) = (Instant::now(), Duration::from_millis);
        let received = Received {
            receipt: Receipt {
                post_copy: Some(PostCopyReceipt {
                    duration_us: 3_000_000,
                    ..PostCopyReceipt::default()
                }),
                ..Receipt::default()
            },
            ready_at,
            before_blackout: ms(500),
        };
        let receipt = received.finish(ready_at + ms(8), ready_at + ms(10));
        assert_eq!(receipt.post_copy.unwrap().duration_us, 2_990_000);
        assert_eq!(receipt.total_ms, 3_500);
    }
}
