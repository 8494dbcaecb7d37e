//! The probe guest's journal on a disk (docs/internals/probe.md), and what must hold of it.

#![allow(dead_code, reason = "each test binary uses its part")]

use drover_proto::v1::{OutcomeRequest, VmmState};
use drover_vmm::machine::Machine;

use crate::common::{assert_intact, await_console, await_state, grant_for, has_seconds, seconds};

/// The newest value of a field.
pub fn newest(text: &str, field: &str) -> u64 {
    seconds(text, field).last().copied().unwrap_or(0)
}

/// The journal was kept without loss so far, and interrupts arrive.
pub fn assert_kept(text: &str) {
    assert_intact(text);
    assert!(seconds(text, "disk_lost").iter().all(|&lost| lost == 0), "{text}");
    assert!(
        seconds(text, "disk_seq").is_sorted(),
        "the journal went back:\n{text}"
    );
}

/// The sequence that the guest found when it booted; nothing may have been lost.
pub fn found(text: &str) -> u64 {
    let line = text.lines().find(|line| line.starts_with("probe disk ")).unwrap();
    assert!(line.trim_end().ends_with(" lost=0"), "{line}");
    line.split("found_seq=")
        .nth(1)
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// Waits until the journal has grown by more than a second's worth; returns the console.
pub fn await_growth(machine: &Machine, from: u64) -> String {
    await_console(machine.console(), "growth of the journal", |text| {
        newest(text, "disk_seq") > from + 8 && has_seconds(2)(text)
    })
}

/// Runs on short leases, freezes, runs again and freezes: who freezes has its turn as long as nobody else took one.
pub fn run_and_freeze_twice(machine: &Machine) {
    await_console(machine.console(), "growth of the journal", |text| {
        grant_for(machine, 200_000_000);
        has_seconds(2)(text)
    });
    await_state(machine, VmmState::Frozen);
    // On a busy host a short lease can end before its state is read.
    await_console(machine.console(), "second run", |_| {
        grant_for(machine, 200_000_000).state() == VmmState::Running
    });
    await_state(machine, VmmState::Frozen);
}

/// Tells the source what the log says.
pub fn outcome(source: &Machine, migration: &str, committed: bool) {
    let migration = migration.into();
    source.outcome(&OutcomeRequest { migration, committed }).unwrap();
}
