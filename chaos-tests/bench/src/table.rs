//! The medians as a table that can be read on a terminal and pasted into a page.

use comfy_table::presets::ASCII_MARKDOWN;
use comfy_table::{CellAlignment, Table};

use crate::blackout_comparison::{BLACKOUT_PARTS, BlackoutComparison};
use crate::blackout_parts;
use crate::configuration::SHORT_DOWNTIME_MS;
use crate::forecast::Shares;
use crate::report::{Report, SCALING, geometric_mean};
use crate::result::{Measures, Run, Side};
use crate::summary::{Summary, median, paired_ratios};
use crate::tail::Tail;
use crate::workload::DISTANT;

const COLUMNS: [&str; 11] = [
    "workload",
    "QEMU configuration",
    "total ms",
    "blackout ms",
    "guest saw ms",
    "work lost ms",
    "CPU s",
    "MiB sent",
    "MiB/s: of copy",
    "extra MiB",
    "cancel ms",
];

/// The table of the workloads, the figures that span them, and the tail.
pub fn render(report: &Report) -> String {
    let mut paragraphs = Vec::new();
    if !report.workloads.is_empty() {
        paragraphs.push(workloads(report));
        paragraphs.push(spreads(report));
    }
    paragraphs.extend(neighbours(report));
    paragraphs.extend(encryption(report));
    paragraphs.extend(comparisons(report));
    paragraphs.extend(notes(report));
    paragraphs.extend(report.blackouts.iter().map(blackouts));
    paragraphs.extend(peer_option(report));
    paragraphs.extend(report.tail.as_ref().map(tail));
    paragraphs.join("\n\n")
}

/// An empty table whose columns are aligned right, except for the first.
pub fn with_header<'a>(columns: impl IntoIterator<Item = &'a str>) -> Table {
    let mut table = Table::new();
    table
        .load_style(ASCII_MARKDOWN)
        .set_header(columns.into_iter().collect::<Vec<_>>());
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// A row a workload: ours / QEMU's, and their ratio.
fn workloads(report: &Report) -> String {
    let mut table = with_header(COLUMNS);
    table.add_rows(report.workloads.iter().map(row));
    let means = report.geometric_mean;
    if means.total.is_some() {
        let ratios = [
            means.total,
            means.blackout,
            means.guest_gap,
            means.work_lost,
            means.cpu,
        ];
        let mut cells = vec!["geometric mean".to_owned(), String::new()];
        cells.extend(ratios.map(|ratio| figure(ratio, 2)));
        table.add_row(cells);
    }
    format!(
        "{table}\n\nEach cell: our median / QEMU's median (median of the pairs' ratios). `of copy`: our throughput by a plain \
         copy's; `cancel`: until the source was done / the target gone."
    )
}

fn row(summary: &Summary) -> Vec<String> {
    let cell = |part: fn(Measures) -> Option<f64>, digits: usize, ratio: Option<f64>| {
        let ours = figure(summary.ours.and_then(part), digits);
        match (summary.qemu.and_then(part), ratio) {
            (Some(qemu), Some(ratio)) => format!("{ours} / {qemu:.digits$} ({ratio:.2})"),
            (Some(qemu), None) => format!("{ours} / {qemu:.digits$}"),
            (None, _) => ours,
        }
    };
    let ours = || summary.runs.iter().filter(|run| run.side == Side::Ours);
    let extra = ours().filter_map(|run: &Run| run.extra_mib).reduce(f64::max);
    let copy = match (summary.ratio.throughput_of_copy, summary.copy.mib_per_s) {
        (Some(ratio), Some(copy)) => {
            format!("{:.0}: {:.0} % of {copy:.0}", ratio * copy, ratio * 100.0)
        }
        _ => "–".to_owned(),
    };
    let peer = summary.peer.as_ref();
    let ratio = summary.ratio;
    vec![
        summary.name.to_owned(),
        peer.map_or("–", |peer| peer.configuration.unwrap_or("none usable"))
            .to_owned(),
        cell(|measures| Some(measures.total_ms), 0, ratio.total),
        cell(|measures| Some(measures.blackout_ms), 1, ratio.blackout),
        cell(|measures| Some(measures.guest_gap_ms), 1, ratio.guest_gap),
        cell(|measures| measures.work_lost_ms, 0, ratio.work_lost),
        cell(|measures| Some(measures.cpu_s), 2, ratio.cpu),
        cell(|measures| Some(measures.bytes / 1_048_576.0), 0, None),
        copy,
        figure(extra, 1),
        summary.cancel.map_or("–".to_owned(), |cancel| {
            format!("{:.0} / {:.0}", cancel.source_ms, cancel.target_ms)
        }),
    ]
}

fn side_name(side: Side) -> String {
    match side {
        Side::Ours => "ours".to_owned(),
        Side::Qemu => "QEMU".to_owned(),
        Side::QemuShort => format!("QEMU, {SHORT_DOWNTIME_MS} ms"),
        Side::QemuDefault => "QEMU, default".to_owned(),
        Side::Baseline => "baseline".to_owned(),
        Side::Copy => "copy".to_owned(),
    }
}

/// A row for each side of each workload, including the plain copy and QEMU with the short downtime limit.
fn spreads(report: &Report) -> String {
    let mut table = with_header([
        "workload",
        "side",
        "finished",
        "total ms",
        "total ratio",
        "guest saw ms",
        "gap ratio",
        "blackout ms",
        "blackout ratio",
        "work lost ms",
        "wire MiB",
        "MiB/s",
    ]);
    for summary in &report.workloads {
        let sides = [
            Side::Ours,
            Side::Baseline,
            Side::Qemu,
            Side::QemuDefault,
            Side::QemuShort,
            Side::Copy,
        ];
        table.add_rows(sides.into_iter().filter_map(|side| spread_row(summary, side)));
    }
    format!("{table}\n\nEach cell: median (lowest to highest). A ratio is our figure divided by that side's.")
}

/// `None` if the side did not run.
fn spread_row(summary: &Summary, side: Side) -> Option<Vec<String>> {
    let runs: Vec<&Run> = summary.runs.iter().filter(|run| run.side == side).collect();
    if runs.is_empty() {
        return None;
    }
    let finished = runs.len() - summary.failures(side).count();
    let cell = |part: fn(&Run) -> Option<f64>, digits: usize| {
        let values: Vec<f64> = runs.iter().copied().filter_map(part).collect();
        spread(&values, digits)
    };
    let ratio = |part: fn(&Measures) -> Option<f64>| match side {
        Side::Ours => "–".to_owned(),
        _ => spread(&paired_ratios(&summary.runs, side, part), 2),
    };
    Some(vec![
        summary.name.to_owned(),
        side_name(side),
        format!("{finished} of {}", runs.len()),
        cell(|run| Some(run.measures?.total_ms), 0),
        ratio(|measures| Some(measures.total_ms)),
        cell(|run| Some(run.measures?.guest_gap_ms), 0),
        ratio(|measures| Some(measures.guest_gap_ms)),
        cell(|run| Some(run.measures?.blackout_ms), 0),
        ratio(|measures| Some(measures.blackout_ms)),
        cell(|run| run.measures?.work_lost_ms, 0),
        cell(|run| Some(run.wire_bytes? as f64 / 1_048_576.0), 0),
        cell(|run| run.mib_per_s.or(run.throughput()), 0),
    ])
}

/// A row for each side of each workload that has neighbours.
fn neighbours(report: &Report) -> Option<String> {
    let mut table = with_header([
        "workload",
        "side",
        "total ms",
        "migrating guest saw ms",
        "lost on source ms",
        "% of total",
        "lost on target ms",
        "% of total",
    ]);
    for summary in &report.workloads {
        let sides = [Side::Ours, Side::Baseline, Side::Qemu];
        table.add_rows(sides.into_iter().filter_map(|side| neighbours_row(summary, side)));
    }
    (!table.is_empty()).then(|| format!("{table}\n\nThe work that a busy guest on each host lost."))
}

/// `None` if the side has no run with neighbours.
fn neighbours_row(summary: &Summary, side: Side) -> Option<Vec<String>> {
    let is_counted = |run: &&Run| run.side == side && run.neighbours.is_some();
    let runs: Vec<&Run> = summary.runs.iter().filter(is_counted).collect();
    let cell = |part: fn(&Run) -> Option<f64>| {
        let values: Vec<f64> = runs.iter().copied().filter_map(part).collect();
        spread(&values, 0)
    };
    (!runs.is_empty()).then(|| {
        vec![
            summary.name.to_owned(),
            side_name(side),
            cell(|run| Some(run.measures?.total_ms)),
            cell(|run| Some(run.measures?.guest_gap_ms)),
            cell(|run| Some(run.neighbours?.source.work.measured_ms)),
            cell(|run| Some(run.neighbours?.source.percent)),
            cell(|run| Some(run.neighbours?.target.work.measured_ms)),
            cell(|run| Some(run.neighbours?.target.percent)),
        ]
    })
}

/// The median, the lowest and the highest of `values`.
pub fn spread(values: &[f64], digits: usize) -> String {
    let Some(middle) = median(values.iter().copied()) else {
        return "–".to_owned();
    };
    let lowest = values.iter().copied().fold(middle, f64::min);
    let highest = values.iter().copied().fold(middle, f64::max);
    format!("{middle:.digits$} ({lowest:.digits$} to {highest:.digits$})")
}

/// The total times of the workloads that ran both with and without encryption.
fn encryption(report: &Report) -> Option<String> {
    let ratios = |plaintext: &Summary| -> Option<[f64; 3]> {
        let name = plaintext.name.strip_suffix("-plaintext")?;
        let encrypted = report.workloads.iter().find(|summary| summary.name == name)?;
        let across = encrypted.ours?.total_ms / plaintext.qemu?.total_ms;
        Some([encrypted.ratio.total?, plaintext.ratio.total?, across])
    };
    let all: Vec<[f64; 3]> = report.workloads.iter().filter_map(ratios).collect();
    let mean = |index: usize| geometric_mean(all.iter().map(|ratios| ratios[index]));
    Some(format!(
        "Total time of the workloads that ran both ways: encrypted {:.2}, plaintext {:.2}, ours encrypted over QEMU's plaintext {:.2}.",
        mean(0)?,
        mean(1)?,
        mean(2)?
    ))
}

/// The figures by which the comparison with QEMU is judged.
fn comparisons(report: &Report) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(worst) = report.worst {
        let means = report.geometric_mean;
        lines.push(format!(
            "Total time: geometric mean {}; worst {:.2} (`{}`). Largest gap: geometric mean {}; worst {:.2} (`{}`).",
            figure(means.total, 2),
            worst.total.1,
            worst.total.0,
            figure(means.guest_gap, 2),
            worst.guest_gap.1,
            worst.guest_gap.0
        ));
    }
    if let Some(summary) = report
        .workloads
        .iter()
        .find(|summary| summary.name == DISTANT.name)
    {
        let converged = |side: Side| {
            let runs = summary.runs.iter();
            runs.filter(|run| run.side == side && run.measures.is_some())
                .count()
        };
        lines.push(format!(
            "`{}`, which is in no mean: {} of {} migrations converged (QEMU: {}); total time {}.",
            summary.name,
            converged(Side::Ours),
            summary.pairs,
            converged(Side::Qemu),
            figure(summary.ratio.total, 2)
        ));
    }
    lines
}

/// The ratio of the blackouts, and their parts.
fn blackouts(comparison: &BlackoutComparison) -> String {
    let mut table = with_header(["workload", "blackout ms"].into_iter().chain(BLACKOUT_PARTS));
    for guest in &comparison.guests {
        let mut cells = vec![guest.name.to_owned(), figure(guest.blackout_ms, 1)];
        cells.extend(guest.parts_ms.map(|part_ms| figure(part_ms, 1)));
        table.add_row(cells);
    }
    let [small, large] = &comparison.guests;
    format!(
        "The blackout of `{}` is {} times that of `{}`; {} of its {} migrations succeeded.\n\n{table}",
        large.name,
        figure(comparison.blackout_ratio, 2),
        small.name,
        large.succeeded,
        large.attempted
    )
}

/// The option that repeats QEMU's configurations, if any was raced.
fn peer_option(report: &Report) -> Option<String> {
    let entry = |summary: &Summary| {
        Some(format!(
            "{}={}",
            summary.name,
            summary.peer.as_ref()?.configuration?
        ))
    };
    let entries: Vec<String> = report.workloads.iter().filter_map(entry).collect();
    (!entries.is_empty()).then(|| format!("To skip QEMU's trials next time: --peer {}", entries.join(",")))
}

fn percentages(shares: Shares) -> String {
    let [total, blackout, both] = [shares.total, shares.blackout, shares.both].map(|share| share * 100.0);
    format!("total time {total:.0} %, blackout {blackout:.0} %, both {both:.0} %")
}

/// One sentence each for the peer, the figures that span workloads, and the runs that the table leaves out.
fn notes(report: &Report) -> Vec<String> {
    let mut notes = Vec::new();
    if !report.host.qemu.is_empty() {
        notes.push(format!("Peer: {}.", report.host.qemu));
    }
    if let Some(scaling) = report.scaling {
        let [small, large] = SCALING;
        notes.push(format!(
            "`{large}` takes {:.1} times as long as `{small}`; its blackout is {:.1} ms beside {:.1} ms.",
            scaling.total_ratio, scaling.blackout_8g_ms, scaling.blackout_1g_ms
        ));
    }
    if let Some(accuracy) = report.forecasts {
        notes.push(format!(
            "Forecasts within a factor of 2, of {} counted: {}. Within their ranges: {}. The widest range spans a factor of {}.",
            accuracy.migrations,
            percentages(accuracy.close),
            percentages(accuracy.in_range),
            figure(accuracy.widest_range, 1)
        ));
    }
    for summary in &report.workloads {
        let failures = summary.runs.iter().filter(|run| run.error.is_some());
        notes.extend(failures.map(|run| line(summary.name, run)));
    }
    for skipped in &report.skipped {
        notes.push(format!("`{}` was skipped: {}.", skipped.name, skipped.reason));
    }
    notes
}

/// The percentiles, and the parts of a typical blackout and of the longest ones.
fn tail(tail: &Tail) -> String {
    let Some(blackout) = tail.blackout_ms else {
        return format!("No migration of `{}` finished.", tail.workload);
    };
    let mut table = with_header(
        ["migration", "rounds", "blackout ms"]
            .into_iter()
            .chain(blackout_parts::COLUMNS.map(|(heading, _)| heading)),
    );
    let typical = tail.typical.iter().map(|entry| (entry, " (typical)"));
    for (entry, remark) in typical.chain(tail.slowest.iter().map(|entry| (entry, ""))) {
        let mut cells = vec![
            format!("{}{remark}", entry.number),
            entry.rounds.to_string(),
            figure(Some(entry.blackout_ms), 1),
        ];
        cells.extend(blackout_parts::millis(&entry.receipt["blackout_us"]).map(|ms| figure(ms, 1)));
        table.add_row(cells);
    }
    format!(
        "Blackout of {} migrations of `{}`: median {:.1} ms, p90 {:.1} ms, p99 {:.1} ms ({:.1} times the median), max {:.1} ms.\n\n{table}",
        tail.migrations,
        tail.workload,
        blackout.median,
        blackout.p90,
        blackout.p99,
        blackout.p99 / blackout.median,
        blackout.max
    )
}

/// A row for each drain, with its longest blackout in milliseconds and the parts of that.
pub fn longest_blackouts<'a>(drains: impl Iterator<Item = (f64, &'a serde_json::Value)>) -> String {
    let parts = blackout_parts::COLUMNS.map(|(heading, _)| heading);
    let mut table = with_header(["drain", "longest blackout ms"].into_iter().chain(parts));
    for (index, (blackout_ms, parts)) in drains.enumerate() {
        let mut cells = vec![(index + 1).to_string(), figure(Some(blackout_ms), 1)];
        cells.extend(blackout_parts::millis(parts).map(|ms| figure(ms, 1)));
        table.add_row(cells);
    }
    table.to_string()
}

fn figure(value: Option<f64>, digits: usize) -> String {
    value.map_or("–".to_owned(), |value| format!("{value:.digits$}"))
}

/// One run in one line, for those who wait.
pub fn line(workload: &str, run: &Run) -> String {
    let side = side_name(run.side);
    let begin = format!("{workload:<9} pair {} {side}", run.pair);
    match (&run.measures, &run.error, run.mib_per_s) {
        (Some(measures), _, _) => {
            let lost = measures
                .work_lost_ms
                .map(|lost_ms| format!("  work lost {lost_ms:.0} ms"));
            let forecast = run.forecast.as_ref().map(|forecast| {
                format!(
                    "  forecast {} ms, {} ms",
                    figure(forecast.total_ms, 0),
                    figure(forecast.blackout_ms, 1)
                )
            });
            format!(
                "{begin}  total {:.0} ms  blackout {:.1} ms  guest saw {:.1} ms  {:.0} MiB  {:.2} CPU s{}{}",
                measures.total_ms,
                measures.blackout_ms,
                measures.guest_gap_ms,
                measures.bytes / 1_048_576.0,
                measures.cpu_s,
                lost.unwrap_or_default(),
                forecast.unwrap_or_default()
            )
        }
        (None, Some(error), _) => format!("{begin}  FAILED: {error}"),
        (None, None, Some(rate)) => format!("{begin}  {rate:.0} MiB/s"),
        (None, None, None) => begin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_shows_both_sides_their_ratio_and_a_dash_for_what_is_missing() {
        let report = Report::example(&[("idle", 100.0, Some(200.0)), ("idle-8G", 850.0, None)]);
        let cells = row(&report.workloads[0]);
        assert_eq!(cells[..4], ["idle", "–", "100 / 200 (0.50)", "1.0 / 2.0 (0.50)"]);
        assert_eq!(cells[5], "–");
        assert_eq!(cells.len(), COLUMNS.len());
        assert_eq!(row(&report.workloads[1])[2], "850");
        let text = render(&report);
        assert!(
            text.lines()
                .all(|line| line.starts_with('|') || !line.contains('|')),
            "{text}"
        );
        assert!(text.contains("| geometric mean"), "{text}");
        assert!(text.contains("0.50; worst 0.50 (`idle`)"), "{text}");
        assert!(text.contains("takes 8.5 times as long"), "{text}");
    }

    #[test]
    fn each_side_has_its_own_spread() {
        let runs = vec![
            Run::example(1, Side::Ours, 100.0),
            Run::example(2, Side::Ours, 300.0),
            Run::example(1, Side::QemuShort, 1000.0),
            Run::example(2, Side::QemuShort, 600.0),
            Run::failed(3, Side::QemuShort, &anyhow::anyhow!("abandoned")),
            Run {
                mib_per_s: Some(900.0),
                ..Run::new(1, Side::Copy)
            },
        ];
        let summary = Summary::new(&crate::workload::PLAIN, 3, runs);
        assert_eq!(
            spread_row(&summary, Side::QemuShort).unwrap()[1..5],
            [
                "QEMU, 15 ms",
                "2 of 3",
                "800 (600 to 1000)",
                "0.30 (0.10 to 0.50)"
            ]
        );
        assert_eq!(spread_row(&summary, Side::Copy).unwrap()[11], "900 (900 to 900)");
        assert_eq!(spread_row(&summary, Side::Qemu), None);
        assert_eq!(summary.ratio.total, None);
    }

    #[test]
    fn encrypted_and_plaintext_ratios_cover_the_same_workloads() {
        let rows = [
            ("database", 1.0, Some(900.0)),
            ("idle", 150.0, Some(600.0)),
            ("idle-plaintext", 90.0, Some(100.0)),
        ];
        assert_eq!(encryption(&Report::example(&rows[..2])), None);
        let text = encryption(&Report::example(&rows)).unwrap();
        assert!(text.contains("encrypted 0.25, plaintext 0.90,"), "{text}");
        assert!(text.ends_with("plaintext 1.50."), "{text}");
    }

    #[test]
    fn a_run_that_failed_says_why() {
        let failed = Run::failed(3, Side::Qemu, &anyhow::anyhow!("no route"));
        assert_eq!(line("idle", &failed), "idle      pair 3 QEMU  FAILED: no route");
    }
}
