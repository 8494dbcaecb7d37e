//! The figures of one run. Their medians are in [`crate::summary`].

use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use crate::forecast::Forecast;
use crate::guest::GuestImpact;
use crate::neighbours::Losses;
use crate::work::WorkLost;

/// Milliseconds, with their fraction.
pub fn millis(length: Duration) -> f64 {
    length.as_secs_f64() * 1000.0
}

/// The program that moved the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// Drover.
    Ours,
    /// QEMU.
    Qemu,
    /// QEMU with a downtime limit of [`crate::configuration::SHORT_DOWNTIME_MS`].
    #[serde(rename = "qemu_short")]
    QemuShort,
    /// QEMU in [`crate::configuration::DEFAULT`].
    #[serde(rename = "qemu_default")]
    QemuDefault,
    /// The Drover of `--baseline`.
    Baseline,
    /// Neither: a plain copy over the same link.
    Copy,
}

/// What is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Measures {
    /// From the request until the target runs.
    pub total_ms: f64,
    /// By the mover's own clock.
    pub blackout_ms: f64,
    /// The longest time between two ticks of the guest's timer around the move.
    pub guest_gap_ms: f64,
    /// What the mover says that it sent.
    pub bytes: f64,
    /// Processor seconds of both VMMs, the guest's own included, during `total_ms`.
    pub cpu_s: f64,
    /// The guest's lost work, in milliseconds at its full speed. Null unless it writes flat out.
    pub work_lost_ms: Option<f64>,
}

/// How long a cancel took, from the request on.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Cancelled {
    /// Until the source's VMM was done with the migration: nothing holds its vCPUs back, and no write is logged.
    pub source_ms: f64,
    /// Until the target's process was gone.
    pub target_ms: f64,
}

/// How far a migration was.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Since the request.
    pub at_ms: f64,
    /// Bytes sent.
    pub sent: u64,
    /// Bytes known to be missing at the target.
    pub remaining: u64,
}

/// One run of either side, or one copy.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// Which pair it belongs to, from 1.
    pub pair: usize,
    /// The side that was measured.
    pub side: Side,
    /// Absent if it failed, and in a copy.
    #[serde(flatten)]
    pub measures: Option<Measures>,
    /// Why it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The mover's own total: from the connection until the target runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer_ms: Option<f64>,
    /// What the link counted, from the source's host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wire_bytes: Option<u64>,
    /// Of the processor seconds, those that no vCPU's thread used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_less_vcpus_s: Option<f64>,
    /// Most private memory of one of our VMMs beyond the source's at rest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra_mib: Option<f64>,
    /// Passes over the memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rounds: Option<u64>,
    /// How the guest's writes suffered.
    #[serde(flatten)]
    pub writes: Option<Writes>,
    /// The work that other guests lost, if the workload has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub neighbours: Option<Losses>,
    /// A copy's rate, into fresh memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mib_per_s: Option<f64>,
    /// A copy's rate from one buffer to another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reused_mib_per_s: Option<f64>,
    /// A migration of the same guest that was cancelled after this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancel: Option<Cancelled>,
    /// Our dry run before this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forecast: Option<Forecast>,
    /// More of our receipt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipt: Option<Value>,
    /// For the picture.
    #[serde(skip)]
    pub samples: Vec<Sample>,
}

/// How much of the guest's work the move cost.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Writes {
    guest_writes_before_per_s: u64,
    guest_writes_lowest_per_s: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    guest_work: Option<WorkLost>,
}

impl From<GuestImpact> for Writes {
    fn from(impact: GuestImpact) -> Self {
        Self {
            guest_writes_before_per_s: impact.writes_before_per_s,
            guest_writes_lowest_per_s: impact.writes_lowest_per_s,
            guest_work: impact.work,
        }
    }
}

impl Run {
    /// A run without any figure yet.
    pub fn new(pair: usize, side: Side) -> Self {
        Self {
            pair,
            side,
            measures: None,
            error: None,
            transfer_ms: None,
            wire_bytes: None,
            cpu_less_vcpus_s: None,
            extra_mib: None,
            rounds: None,
            writes: None,
            neighbours: None,
            mib_per_s: None,
            reused_mib_per_s: None,
            cancel: None,
            forecast: None,
            receipt: None,
            samples: Vec::new(),
        }
    }

    /// A run that came to nothing.
    pub fn failed(pair: usize, side: Side, error: &anyhow::Error) -> Self {
        Self {
            error: Some(format!("{error:#}")),
            ..Self::new(pair, side)
        }
    }

    /// MiB a second while pages were sent.
    pub fn throughput(&self) -> Option<f64> {
        let (measures, transfer_ms) = (self.measures?, self.transfer_ms?);
        (transfer_ms > 0.0).then(|| measures.bytes / 1_048_576.0 / (transfer_ms / 1000.0))
    }
}

#[cfg(test)]
impl Run {
    /// A run with made-up figures: a blackout of a hundredth of `total_ms`, and 1 MiB sent per millisecond.
    pub fn example(pair: usize, side: Side, total_ms: f64) -> Self {
        Self {
            measures: Some(Measures {
                total_ms,
                blackout_ms: total_ms / 100.0,
                guest_gap_ms: 5.0,
                bytes: total_ms * 1_048_576.0,
                cpu_s: 0.5,
                work_lost_ms: None,
            }),
            transfer_ms: Some(total_ms),
            ..Self::new(pair, side)
        }
    }
}
