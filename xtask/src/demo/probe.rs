//! The demo with the probe guest, which checks its own memory and reports once a second.

use std::time::{Duration, Instant};

use drover_probe::report::Second;

use super::cluster::{Cluster, START_TIMEOUT};
use super::migration::{Migration, millis};
use crate::Outcome;
use crate::tool::{ask, show};

/// How long the demo waits for the guest's reports.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(120);

/// Size and load of the guest.
pub struct Guest {
    memory: &'static str,
    cmdline: &'static str,
}

impl Guest {
    /// Writes its memory as fast as it can.
    pub const BUSY: Self = Self {
        memory: "256MiB",
        cmdline: "own=64M hot=64M rate=max",
    };
    /// The same for an emulated host, whose processor is a hundredth as fast.
    pub const BUSY_EMULATED: Self = Self {
        memory: "32MiB",
        cmdline: "own=4M hot=1M rate=max",
    };
    /// Stays running after the demo, so it must not occupy a processor.
    pub const CALM: Self = Self {
        memory: "32MiB",
        cmdline: "own=4M rate=200 hz=100",
    };
}

/// Starts the guest and migrates it; returns the result.
pub fn play(cluster: &Cluster, guest: &Guest) -> Outcome<String> {
    let vm = cluster.free_name("vm")?;
    let mut create = cluster.ctl(&["vm", "create", &vm, "--image", "probe"]);
    create.args(["--memory", guest.memory, "--cmdline", guest.cmdline]);
    show(create.args(["--start", "--wait", "--timeout", START_TIMEOUT]))?;
    let count_before = await_reports(cluster, &vm, 2)?.len();

    let migration = Migration::run(cluster, &vm)?;

    // The first report after the migration has the blackout; one more proves that the guest continues.
    let count = await_reports(cluster, &vm, 0)?.len();
    let reports = await_reports(cluster, &vm, count + 2)?;
    let [before, across, after] = key_reports(&reports, count_before).ok_or("failed: reports are missing")?;
    println!("\nThe guest's reports before, across and after the blackout:\n{before}\n{across}\n{after}");
    if after.lost != 0 {
        return Err(format!("failed: {migration}, pages lost {}", after.lost));
    }
    Ok(format!(
        "{migration}, guest saw {} ms, pages lost 0",
        millis(across.gap_us)
    ))
}

/// The last of the first `count_before` reports, the later one with the longest gap between timer ticks, and the last of all.
fn key_reports(reports: &[Second], count_before: usize) -> Option<[&Second; 3]> {
    let (before, later) = reports.split_at_checked(count_before)?;
    let (last, between) = later.split_last()?;
    let across = between.iter().max_by_key(|report| report.gap_us)?;
    Some([before.last()?, across, last])
}

/// Waits until the console has `count` reports. Fails if the guest reports a lost page.
fn await_reports(cluster: &Cluster, vm: &str, count: usize) -> Outcome<Vec<Second>> {
    let deadline = Instant::now() + REPORTS_TIMEOUT;
    loop {
        let console = ask(&mut cluster.ctl(&["vm", "console", vm, "--no-follow"]))?;
        if let Some(line) = console.lines().find(|line| line.contains("LOST")) {
            return Err(format!("failed: the guest lost a page: {line}"));
        }
        let reports: Vec<_> = console
            .lines()
            .filter_map(|line| Second::parse(line.trim()))
            .collect();
        if reports.len() >= count {
            return Ok(reports);
        }
        if Instant::now() > deadline {
            return Err(format!(
                "failed: the guest reports nothing; its console: {console}"
            ));
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_reports_are_chosen_around_the_longest_gap_of_the_migration() {
        let report = |(t_s, gap_us)| Second {
            t_s,
            gap_us,
            ..Second::default()
        };
        let reports: Vec<_> = (1..).zip([900, 10, 12, 500, 11, 10]).map(report).collect();
        let chosen = key_reports(&reports, 2).expect("three reports");
        assert_eq!(chosen.map(|report| report.t_s), [2, 4, 6]);
        assert!(key_reports(&reports, 5).is_none());
    }
}
