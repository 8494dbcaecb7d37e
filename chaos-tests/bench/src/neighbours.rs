//! The work that a migration costs other guests: one on each host, which writes flat out.
//!
//! Their full speed is measured while all three guests run. Their reports are not in step with the request, so their windows
//! begin up to a second before it.

use anyhow::Result;
use serde::Serialize;

use crate::HOSTS;
use crate::guest::Guest;
use crate::work::WorkLost;
use crate::workload::{NEIGHBOUR, Workload};

/// One neighbour's loss in one migration.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Loss {
    /// The lost work.
    #[serde(flatten)]
    pub work: WorkLost,
    /// The lost work in percent of the migration's total time.
    pub percent: f64,
}

/// The losses on both hosts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Losses {
    /// The loss of the guest on the source.
    pub source: Loss,
    /// The loss of the guest on the target.
    pub target: Loss,
}

impl Losses {
    /// `lost` is in the order of [`HOSTS`], and the migration has left host number `from`. `None` without neighbours.
    pub fn of(lost: &[WorkLost], from: usize, total_ms: f64) -> Option<Self> {
        let loss = |is_source: bool| {
            let mut by_host = HOSTS.into_iter().zip(lost);
            let (_, &work) = by_host.find(|(host, _)| (*host == from) == is_source)?;
            let percent = work.measured_ms / total_ms * 100.0;
            Some(Loss { work, percent })
        };
        Some(Self {
            source: loss(true)?,
            target: loss(false)?,
        })
    }
}

/// Boots the workload's neighbours in the order of [`HOSTS`]. `boot_at` gets a neighbour's workload and its host's number.
pub fn boot<G: Guest>(workload: &Workload, boot_at: impl Fn(Workload, usize) -> Result<G>) -> Result<Vec<G>> {
    let hosts = HOSTS.into_iter().filter(|_| workload.neighbours);
    let mut guests = hosts
        .map(|host| boot_at(NEIGHBOUR, host))
        .collect::<Result<Vec<G>>>()?;
    // The full speed is measured from one report to another, so the last guest needs a first one.
    if let Some(last) = guests.last_mut() {
        last.next_report()?;
    }
    Ok(guests)
}

/// The number of reports that each guest has written so far.
pub fn count_reports(guests: &mut [impl Guest]) -> Result<Vec<usize>> {
    let mut counts = Vec::new();
    for guest in guests {
        guest.catch_up()?;
        counts.push(guest.console().0.reports.len());
    }
    Ok(counts)
}

/// Waits for each guest's loss. `requested` and `moved` are from [`count_reports`], before and after the migration.
pub fn await_lost(guests: &mut [impl Guest], requested: &[usize], moved: &[usize]) -> Result<Vec<WorkLost>> {
    let mut lost = Vec::new();
    for (index, guest) in guests.iter_mut().enumerate() {
        let (log, feed) = guest.console();
        lost.push(log.await_work_lost(feed, requested[index], moved[index])?);
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_follow_the_direction_of_the_migration() {
        let lost = [500.0, 250.0].map(|measured_ms| WorkLost {
            measured_ms,
            window_s: 3,
            recovered: true,
            noise_ms: 0.0,
        });
        let percents = |from: usize| {
            let losses = Losses::of(&lost, from, 2000.0).unwrap();
            [losses.source.percent, losses.target.percent]
        };
        assert_eq!(HOSTS.map(percents), [[25.0, 12.5], [12.5, 25.0]]);
        assert_eq!(Losses::of(&[], HOSTS[0], 2000.0), None);
    }
}
