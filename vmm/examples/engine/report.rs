//! The table of results. Each figure is computed within a run, whose rows are close in time, and then summarised.

use drover_migration::handshake::STREAMS_MAX;
use drover_migration::source::processors;

use crate::row::{Row, Run, SERIAL_STREAMS, Sample};

/// The throughput of a stage that takes 1 ms per GiB, in Gbit/s.
const GBIT_S_AT_1_MS: f64 = (8_u64 << 30) as f64 / 1e6;

struct Table<'a> {
    runs: &'a [Run],
    /// The guest's used memory.
    gib: f64,
    text: String,
}

/// A Markdown table of the figures whose rows were measured.
pub fn render(runs: &[Run], size_mib: u64) -> String {
    let mut table = Table {
        runs,
        gib: size_mib as f64 / 1024.0,
        text: format!(
            "Runs: {}. Used memory: {size_mib} MiB. Processors: {}.\n\n| figure | median | lowest to highest |\n| --- | --- | --- |",
            runs.len(),
            processors()
        ),
    };
    table.add_cpu_times();
    table.add_compression();
    table.add_serial_stages();
    table.add_sparse_guests();
    table.add_last_round();
    table.add_estimate();
    table.text
}

impl Table<'_> {
    fn add(&mut self, label: &str, digits: usize, figure: impl Fn(&Run) -> Option<f64>) {
        let mut values: Vec<f64> = self.runs.iter().filter_map(figure).collect();
        values.sort_by(f64::total_cmp);
        if let (Some(lowest), Some(highest)) = (values.first(), values.last()) {
            let median = f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2]);
            self.text +=
                &format!("\n| {label} | {median:.digits$} | {lowest:.digits$} to {highest:.digits$} |");
        }
    }

    fn add_of(&mut self, row: Row, label: &str, digits: usize, figure: impl Fn(&Sample) -> f64) {
        self.add(&format!("`{row}`: {label}"), digits, |run| {
            run.get(&row).map(&figure)
        });
    }

    fn add_per_gib(&mut self, row: Row, label: &str, figure: fn(&Sample) -> f64) {
        let gib = self.gib;
        self.add_of(row, &format!("{label} per GiB"), 0, |sample| figure(sample) / gib);
    }

    fn add_cpu_times(&mut self) {
        for row in [Row::Copy, Row::Plaintext, Row::Tls] {
            self.add_per_gib(row, "elapsed ms", |sample| sample.elapsed_ms);
            self.add_per_gib(row, "CPU ms", Sample::cpu_ms);
            self.add_per_gib(row, "the source's CPU ms", |sample| sample.source.process_ms);
        }
        self.add_per_gib(Row::Cipher, "CPU ms", Sample::cpu_ms);
        let cpu = |run: &Run, row| run.get(&row).map(Sample::cpu_ms);
        self.add("**CPU of `tls`, over `copy` plus `cipher`**", 2, |run| {
            Some(cpu(run, Row::Tls)? / (cpu(run, Row::Copy)? + cpu(run, Row::Cipher)?))
        });
        self.add("**CPU of `plaintext`, over `copy`**", 2, |run| {
            Some(cpu(run, Row::Plaintext)? / cpu(run, Row::Copy)?)
        });
    }

    fn add_compression(&mut self) {
        for row in [Row::Tls, Row::Off, Row::Lz4, Row::Zstd] {
            self.add_of(row, "MiB sent", 0, |sample| (sample.bytes >> 20) as f64);
        }
        for row in [Row::Off, Row::Lz4, Row::Zstd] {
            self.add(&format!("**time of `tls`, over `{row}`**"), 2, |run| {
                Some(run.get(&Row::Tls)?.elapsed_ms / run.get(&row)?.elapsed_ms)
            });
        }
    }

    fn add_serial_stages(&mut self) {
        let (row, gib) = (Row::Serial, self.gib);
        self.add_per_gib(row, "the source's coordinator, ms", Sample::source_coordinator_ms);
        self.add_per_gib(row, "the target's coordinator, ms", |sample| {
            sample.target.coordinator_ms
        });
        self.add_per_gib(row, "hole queries, ms", |sample| sample.hole_queries.cpu_ms);
        self.add_per_gib(row, "clearing shared huge pages, ms", |sample| {
            sample.allocations.shared_cpu_ms
        });
        self.add(
            "**serial stages and locks (the four above), ms per GiB**",
            0,
            |run| Some(run.get(&row)?.serial_ms() / gib),
        );
        self.add_per_gib(row, "clearing all huge pages, ms", |sample| {
            sample.allocations.cpu_ms
        });
        let label = format!("`{row}`: waits of all {SERIAL_STREAMS} streams in allocations, ms per GiB");
        self.add(&label, 0, |run| {
            Some(run.get(&row)?.allocations.blocked_ms?.max(0.0) / gib)
        });
        self.add_of(row, "streams per huge page", 2, |sample| {
            sample.allocations.streams_per_huge_page
        });
        self.add_per_gib(row, "hole queries", |sample| sample.hole_queries.count as f64);
    }

    fn add_sparse_guests(&mut self) {
        let (small, large) = (Row::SparseSmall, Row::SparseLarge);
        for row in [small, large] {
            self.add_of(row, "MiB sent", 0, |sample| (sample.bytes >> 20) as f64);
            self.add_of(row, "the source's coordinator, ms", 0, |sample| {
                sample.source.coordinator_ms
            });
        }
        self.add(&format!("**bytes of `{large}`, over `{small}`**"), 2, |run| {
            Some(run.get(&large)?.bytes as f64 / run.get(&small)?.bytes as f64)
        });
    }

    /// A real blackout also has KVM's log, and the pause, state and commit, which take much longer than this round.
    fn add_last_round(&mut self) {
        let (small, large) = (Row::Tls, Row::IdleHuge);
        for row in [small, large] {
            self.add_of(row, "pause to end of last round, ms", 2, |sample| {
                sample.last_pages_ms
            });
        }
        let label = format!("**last round of `{large}`, over `{small}`, without KVM's log**");
        self.add(&label, 2, |run| {
            Some(run.get(&large)?.last_pages_ms / run.get(&small)?.last_pages_ms)
        });
    }

    /// Assumes a processor like this machine's for each stream at each end, and no limit in the network or memory.
    fn add_estimate(&mut self) {
        let gbit_ms = GBIT_S_AT_1_MS * self.gib;
        let of_stream = |run: &Run| {
            let tls = run.get(&Row::Tls)?;
            Some(gbit_ms / tls.source.process_ms.max(tls.target.process_ms))
        };
        let of_serial = |run: &Run| Some(gbit_ms / run.get(&Row::Serial)?.serial_ms());
        self.add("estimate: one encrypted stream, Gbit/s", 1, of_stream);
        self.add("estimate: limit of the serial stages, Gbit/s", 0, of_serial);
        let label = format!("**estimate: ceiling of a large server with {STREAMS_MAX} streams, Gbit/s**");
        self.add(&label, 0, |run| {
            Some(of_serial(run)?.min(of_stream(run)? * f64::from(STREAMS_MAX)))
        });
    }
}
