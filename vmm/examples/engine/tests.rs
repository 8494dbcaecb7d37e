//! Checks the benchmark with a tiny guest. The target is a thread here, so the times mean nothing.

use std::thread;

use clap::ValueEnum;

use crate::row::{Row, Run, SERIAL_STREAMS, Sample};
use crate::source::Bench;
use crate::stages::{AllocationLog, Cost};
use crate::{guest, report, target};

const BYTES: u64 = 8 << 20;

#[test]
fn every_row_is_measured_and_reported() {
    let bench = Bench::new(BYTES, |request, mut replies| target::serve(request, &mut replies)).unwrap();
    let measure = |&row| (row, bench.measure(row).unwrap());
    let run: Run = Row::value_variants().iter().map(measure).collect();
    let serial = &run[&Row::Serial];
    assert_eq!(serial.streams, SERIAL_STREAMS);
    assert!(
        serial.bytes > BYTES && serial.hole_queries.count > 0,
        "{serial:?}"
    );
    assert!(serial.allocations.streams_per_huge_page >= 1.0, "{serial:?}");
    assert!(
        run[&Row::SparseLarge].bytes > serial.bytes + BYTES / 64,
        "{run:?}"
    );
    assert!(run[&Row::IdleHuge].last_pages_ms > 0.0, "{run:?}");
    let table = report::render(&[run], BYTES >> 20);
    assert_eq!(table.matches("| **").count(), 9, "{table}");
}

#[test]
fn checksum_detects_changed_and_stray_pages() {
    let memory = guest::populated(2 * BYTES, BYTES).unwrap();
    let before = guest::checksum(&memory, BYTES).unwrap();
    memory.write_pages(memory.pages() / 2 - 1, &[1; 4096]).unwrap();
    assert_ne!(guest::checksum(&memory, BYTES).unwrap(), before);
    memory.write_pages(memory.pages() - 1, &[1; 4096]).unwrap();
    assert!(guest::checksum(&memory, BYTES).is_err());
}

#[test]
fn only_huge_pages_with_several_streams_count_as_serial() {
    let log = AllocationLog::default();
    let record = |first, cpu_ms| {
        log.record(
            first,
            256,
            Cost {
                cpu_ms,
                blocked_ms: None,
            },
        )
    };
    record(0, 1.0);
    record(256, 2.0);
    record(512, 4.0);
    thread::scope(|scope| scope.spawn(|| record(768, 8.0)).join().unwrap());
    let total = log.total();
    assert_eq!((total.cpu_ms, total.shared_cpu_ms), (15.0, 12.0));
    assert_eq!(total.streams_per_huge_page, 1.5);
}

#[test]
fn last_round_of_the_huge_guest_is_divided_by_that_of_the_small_one() {
    let sample = |last_pages_ms| Sample {
        last_pages_ms,
        ..Sample::default()
    };
    let run = Run::from([(Row::Tls, sample(0.5)), (Row::IdleHuge, sample(0.75))]);
    let table = report::render(&[run], 1024);
    assert!(table.contains("without KVM's log** | 1.50 |"), "{table}");
}

#[test]
fn ratios_are_taken_within_a_run_and_times_per_gib() {
    let sample = |cpu_ms| {
        let mut sample = Sample::default();
        sample.target.process_ms = cpu_ms;
        sample
    };
    let runs = [(100.0, 400.0), (200.0, 220.0), (300.0, 360.0)]
        .map(|(copy, engine)| Run::from([(Row::Copy, sample(copy)), (Row::Plaintext, sample(engine))]));
    let table = report::render(&runs, 512);
    assert!(table.contains("over `copy`** | 1.20 | 1.10 to 4.00 |"), "{table}");
    assert!(
        table.contains("`copy`: CPU ms per GiB | 400 | 200 to 600 |"),
        "{table}"
    );
    assert!(!table.contains("tls"), "{table}");
}
