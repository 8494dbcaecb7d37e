//! The rows of the benchmark, and the figures of one measurement.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use drover_proto::v1::Compression;
use serde::{Deserialize, Serialize};

use crate::clock::CpuTime;
use crate::stages::{Allocations, HoleQueries};

/// Page streams of [`Row::Serial`]. A large server uses at least as many.
pub const SERIAL_STREAMS: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Row {
    /// The engine without encryption
    Plaintext,
    /// One TCP stream, straight from guest memory into fresh guest memory
    Copy,
    /// The engine with its defaults
    Tls,
    /// The engine with `--compression off`
    Off,
    /// The engine with `--compression lz4`
    Lz4,
    /// The engine with `--compression zstd`
    Zstd,
    /// Encryption and decryption alone
    Cipher,
    /// The engine with eight streams, while its calls to guest memory are timed
    Serial,
    /// A guest of 32 GiB that rewrites a quarter of its used memory
    #[value(name = "sparse-32G")]
    #[serde(rename = "sparse-32G")]
    SparseSmall,
    /// The same guest in 128 GiB
    #[value(name = "sparse-128G")]
    #[serde(rename = "sparse-128G")]
    SparseLarge,
    /// The idle guest of `tls` in 1 TiB
    #[value(name = "idle-1T")]
    #[serde(rename = "idle-1T")]
    IdleHuge,
}

impl Row {
    /// The size of the guest, if it is sparse.
    pub fn sparse_bytes(self) -> Option<u64> {
        match self {
            Self::SparseSmall => Some(32 << 30),
            Self::SparseLarge => Some(128 << 30),
            Self::IdleHuge => Some(1 << 40),
            _ => None,
        }
    }

    /// The user's option.
    pub fn compression(self) -> Compression {
        match self {
            Self::Off => Compression::Off,
            Self::Lz4 => Compression::Lz4,
            Self::Zstd => Compression::Zstd,
            _ => Compression::Auto,
        }
    }

    /// Whether the guest rewrites a hot set.
    pub fn writes(self) -> bool {
        matches!(self, Self::SparseSmall | Self::SparseLarge)
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("every row has a name").get_name())
    }
}

/// One sample of each selected row, taken one after another.
pub type Run = BTreeMap<Row, Sample>;

/// One measurement of a row. Figures that the row does not have are zero.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// From the first connection until the target has confirmed all pages.
    pub elapsed_ms: f64,
    pub source: CpuTime,
    pub target: CpuTime,
    /// Bytes sent, by the receipt.
    pub bytes: u64,
    /// From the pause until the target has the last pages, by the receipt.
    pub last_pages_ms: f64,
    pub rounds: u32,
    pub streams: u32,
    pub hole_queries: HoleQueries,
    pub allocations: Allocations,
}

impl Sample {
    /// CPU time of both ends.
    pub fn cpu_ms(&self) -> f64 {
        self.source.process_ms + self.target.process_ms
    }

    /// CPU time of the source's coordinating thread, without its hole queries.
    pub fn source_coordinator_ms(&self) -> f64 {
        self.source.coordinator_ms - self.hole_queries.on_coordinator_ms
    }

    /// The work that more streams cannot share. Its parts can overlap, so the sum errs on the high side.
    pub fn serial_ms(&self) -> f64 {
        self.source_coordinator_ms()
            + self.target.coordinator_ms
            + self.hole_queries.cpu_ms
            + self.allocations.shared_cpu_ms
    }
}
