//! The chart of all raced workloads: our total time and largest gap divided by QEMU's, as bars that start at 1 on a
//! logarithmic axis.

use std::fmt::Write as _;

use crate::report::Report;
use crate::svg::{self, line, text};

const WIDTH: f64 = 760.0;
const LEFT: f64 = 160.0;
const RIGHT: f64 = 24.0;
const TOP: f64 = 64.0;
const BOTTOM: f64 = 52.0;
const ROW_HEIGHT: f64 = 34.0;
const BAR_HEIGHT: f64 = 12.0;

/// The axis extends at least this factor beyond the longest bars, to leave room for their labels.
const MARGIN_FACTOR: f64 = 1.5;

/// Name and colour of each row's bars. The colours differ in brightness too.
const SERIES: [(&str, &str); 2] = [("total time", "#1f5fa8"), ("largest gap in the guest", "#f29e38")];

/// A logarithmic axis from 2 to the power `low` to 2 to the power `high`.
struct Axis {
    low: i32,
    high: i32,
}

impl Axis {
    /// The shortest axis that holds 1 and all ratios.
    fn around(ratios: impl Iterator<Item = f64>) -> Self {
        let (least, most) = ratios.fold((1.0_f64, 1.0_f64), |(least, most), ratio| {
            (least.min(ratio), most.max(ratio))
        });
        Self {
            low: (least / MARGIN_FACTOR).log2().floor() as i32,
            high: (most * MARGIN_FACTOR).log2().ceil() as i32,
        }
    }

    fn x(&self, ratio: f64) -> f64 {
        let share = (ratio.log2() - f64::from(self.low)) / f64::from(self.high - self.low);
        LEFT + share * (WIDTH - LEFT - RIGHT)
    }
}

/// The chart, or `None` if no workload was raced.
pub fn draw(report: &Report) -> Option<String> {
    let mut rows: Vec<(&str, [f64; 2])> = report
        .workloads
        .iter()
        .filter_map(|summary| Some((summary.name, [summary.ratio.total?, summary.ratio.guest_gap?])))
        .collect();
    let means = report.geometric_mean;
    rows.push(("geometric mean", [means.total?, means.guest_gap?]));
    let axis = Axis::around(rows.iter().flat_map(|(_, ratios)| *ratios));
    let bottom = TOP + rows.len() as f64 * ROW_HEIGHT;
    let mut svg = svg::open(WIDTH, bottom + BOTTOM);
    let peer = report.workloads.iter().find_map(|summary| summary.peer.as_ref());
    let version = peer.map_or(String::new(), |peer| format!(" {}", peer.version));
    let title = format!("Live migration: Drover relative to QEMU{version}");
    text(&mut svg, (LEFT, 24.0), "start", "15", &title);
    for (offset, (name, colour)) in [0.0, 110.0].into_iter().zip(SERIES) {
        bar(&mut svg, (LEFT + offset, 37.0), 14.0, colour);
        text(&mut svg, (LEFT + offset + 20.0, 47.0), "start", "12", name);
    }
    grid(&mut svg, &axis, bottom);
    for (number, (name, ratios)) in rows.iter().enumerate() {
        let middle = TOP + (number as f64 + 0.5) * ROW_HEIGHT;
        row(&mut svg, &axis, middle, name, *ratios);
    }
    let above_means = bottom - ROW_HEIGHT;
    line(
        &mut svg,
        (RIGHT, above_means),
        (WIDTH - RIGHT, above_means),
        svg::GRID,
    );
    line(&mut svg, (axis.x(1.0), TOP), (axis.x(1.0), bottom), "black");
    svg.push_str("</svg>\n");
    Some(svg)
}

fn grid(svg: &mut String, axis: &Axis, bottom: f64) {
    for power in axis.low..=axis.high {
        let x = axis.x(2f64.powi(power));
        let label = match 2f64.powi(power.abs()) {
            factor if power < 0 => format!("1/{factor}"),
            factor => format!("{factor}"),
        };
        line(svg, (x, TOP), (x, bottom), svg::GRID);
        text(svg, (x, bottom + 16.0), "middle", "11", &label);
    }
    let caption = "Drover / QEMU, logarithmic scale; below 1 Drover is better";
    text(
        svg,
        (f64::midpoint(LEFT, WIDTH - RIGHT), bottom + 38.0),
        "middle",
        "12",
        caption,
    );
}

fn row(svg: &mut String, axis: &Axis, middle: f64, name: &str, ratios: [f64; 2]) {
    text(svg, (LEFT - 12.0, middle + 4.0), "end", "12", name);
    let tops = [middle - BAR_HEIGHT, middle];
    for ((ratio, top), (_, colour)) in ratios.into_iter().zip(tops).zip(SERIES) {
        let (start, end) = (axis.x(1.0), axis.x(ratio));
        bar(svg, (start.min(end), top), (end - start).abs(), colour);
        let (x, anchor) = match ratio < 1.0 {
            true => (end - 4.0, "end"),
            false => (end + 4.0, "start"),
        };
        text(svg, (x, top + 10.0), anchor, "11", &format!("{ratio:.2}"));
    }
}

fn bar(svg: &mut String, (x, y): (f64, f64), width: f64, colour: &str) {
    let _ = writeln!(
        svg,
        "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{BAR_HEIGHT}\" fill=\"{colour}\"/>"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_is_logarithmic_and_holds_one_and_all_ratios() {
        let axis = Axis::around([0.1, 0.5].into_iter());
        assert_eq!((axis.low, axis.high), (-4, 1));
        let step = |ratio: f64| axis.x(2.0 * ratio) - axis.x(ratio);
        assert!((step(0.1) - step(1.0)).abs() < 1e-9);
        assert_eq!((axis.x(0.0625), axis.x(2.0)), (LEFT, WIDTH - RIGHT));
    }

    #[test]
    fn chart_shows_raced_workloads_and_their_mean() {
        let report = Report::example(&[
            ("idle", 100.0, Some(800.0)),
            ("database", 200.0, Some(100.0)),
            ("handover-4G", 50.0, None),
        ]);
        let chart = draw(&report).unwrap();
        svg::assert_well_formed(&chart);
        for label in [">idle<", ">database<", ">2.00<", ">geometric mean<", ">0.50<"] {
            assert!(chart.contains(label), "{label} in {chart}");
        }
        assert!(!chart.contains("handover"));
    }

    #[test]
    fn no_race_gives_no_chart() {
        assert_eq!(draw(&Report::example(&[("idle", 100.0, None)])), None);
    }
}
