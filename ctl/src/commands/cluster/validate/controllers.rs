//! The controllers' sync time: how long a majority takes to store a log entry. Each blackout contains one such entry.

use std::time::{Duration, Instant};

use drover_proto::{rpc, v1};
use drover_views::units::micros;

use super::Run;
use super::objects::IDLE_VM;
use super::report::{Figures, Finding, Outcome};
use crate::client::RetryPolicy;
use crate::failure::Result;

/// Enough for a median. Each one is a record in the audit log.
const SAMPLES: usize = 9;

pub async fn check(run: &Run) -> Result<Finding> {
    let client = &run.session.client;
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        // A stale read measures the way to the controller, which is not part of the sync time.
        let read = timed(client.ask::<rpc::WhoAmI>(v1::WhoAmIRequest { allow_stale: true })).await?;
        let commit = timed(commit_nothing(run)).await?;
        samples.push(u64::try_from(commit.saturating_sub(read).as_micros()).unwrap_or(u64::MAX));
    }
    samples.sort_unstable();
    let members = client.cluster(false, RetryPolicy::default()).await?.members;
    Ok(judge(&members, samples[SAMPLES / 2], run.blackout_us_max()))
}

/// Commits an entry that changes nothing: it stops a VM that is stopped.
async fn commit_nothing(run: &Run) -> Result<()> {
    let request = v1::StopVmRequest {
        request_id: String::new(),
        name: IDLE_VM.to_owned(),
    };
    run.session.client.ask::<rpc::StopVm>(request).await.map(drop)
}

async fn timed<T>(call: impl Future<Output = Result<T>>) -> Result<Duration> {
    let begun = Instant::now();
    call.await?;
    Ok(begun.elapsed())
}

fn judge(members: &[v1::Member], sync_us: u64, blackout_us_max: u64) -> Finding {
    let absent = members.iter();
    let absent = absent.filter(|member| !matches!(member.role.as_str(), "leader" | "follower"));
    let mut problems: Vec<String> = absent
        .map(|member| format!("{} is {}", member.name, member.role))
        .collect();
    let is_slow = sync_us > blackout_us_max;
    if is_slow {
        problems.push(format!(
            "no migration can keep the blackout limit of {}: check the controllers' disks and network",
            micros(blackout_us_max)
        ));
    }
    let finding = if is_slow || members.iter().any(|member| member.role == "unreachable") {
        Finding::failed(problems.join("; "))
    } else if problems.is_empty() {
        Finding::passed(format!("{0} of {0} controllers vote", members.len()))
    } else {
        Finding::new(Outcome::Warning, problems.join("; "))
    };
    finding.with(Figures {
        sync_us: Some(sync_us),
        ..Figures::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_or_an_unreachable_controller_fails() {
        for (role, sync_us, result) in [
            ("follower", 300, Outcome::Passed),
            ("follower", 301, Outcome::Failed),
            ("unreachable", 1, Outcome::Failed),
            ("joining", 1, Outcome::Warning),
        ] {
            let members = ["leader", role].map(|role| v1::Member {
                role: role.to_owned(),
                ..v1::Member::default()
            });
            assert_eq!(judge(&members, sync_us, 300).result, result, "{role}");
        }
    }
}
