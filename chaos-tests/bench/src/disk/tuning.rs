//! QEMU's ways to drive a disk with `cache=none`, and the trials that find the fastest for a row.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result};
use drover_probe::timed::QUEUES_MAX;
use serde::Serialize;
use serde_json::json;

use crate::interrupt;

/// A value of `aio`, with one iothread or with one for each queue.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Tuning {
    aio: &'static str,
    iothreads: u32,
}

impl Tuning {
    fn all() -> impl Iterator<Item = Self> {
        let with = |iothreads| ["io_uring", "native", "threads"].map(|aio| Self { aio, iothreads });
        [1, QUEUES_MAX].into_iter().flat_map(with)
    }

    /// QEMU's options for the disk in `file`, and a vCPU for each of its queues.
    pub fn options(self, file: &Path) -> Vec<String> {
        let threads: Vec<_> = (0..self.iothreads).map(|index| format!("io{index}")).collect();
        let mut device = json!({
            "driver": "virtio-blk-pci", "drive": "disk", "num-queues": QUEUES_MAX, "queue-size": 256, "disable-legacy": "on",
        });
        match &threads[..] {
            [only] => device["iothread"] = json!(only),
            all => device["iothread-vq-mapping"] = all.iter().map(|id| json!({"iothread": id})).collect(),
        }
        let drive = format!(
            "file={},if=none,id=disk,format=raw,cache=none,aio={}",
            file.display(),
            self.aio
        );
        let objects = threads.iter().map(|id| ("-object", format!("iothread,id={id}")));
        objects
            .chain([
                ("-smp", QUEUES_MAX.to_string()),
                ("-drive", drive),
                ("-device", device.to_string()),
            ])
            .flat_map(|(option, value)| [option.to_owned(), value])
            .collect()
    }
}

impl fmt::Display for Tuning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.iothreads {
            1 => formatter.write_str(self.aio),
            count => write!(formatter, "{}-{count}", self.aio),
        }
    }
}

/// An item of `--peer`.
#[derive(Clone, Debug)]
pub struct Choice {
    /// `None` stands for every row without a choice of its own.
    pub row: Option<String>,
    tuning: Tuning,
}

impl FromStr for Choice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (row, name) = text
            .split_once('=')
            .map_or((None, text), |(row, name)| (Some(row.to_owned()), name));
        let tuning = Tuning::all().find(|tuning| tuning.to_string() == name);
        tuning.map(|tuning| Self { row, tuning }).ok_or_else(|| {
            let known: Vec<_> = Tuning::all().map(|tuning| tuning.to_string()).collect();
            format!("there is no tuning {name:?}, known are {}", known.join(", "))
        })
    }
}

/// The tuning that was chosen for `row`, or else the one with the most requests a second in `trial`. Trials may fail, because not
/// every QEMU and kernel has every tuning.
pub fn select(
    choices: &[Choice],
    row: &str,
    queues: u32,
    trial: impl Fn(Tuning) -> Result<f64>,
) -> Result<Tuning> {
    let chosen = |row| choices.iter().rfind(|choice| choice.row.as_deref() == row);
    if let Some(choice) = chosen(Some(row)).or(chosen(None)) {
        return Ok(choice.tuning);
    }
    let mut results = Vec::new();
    for tuning in Tuning::all().filter(|tuning| tuning.iothreads <= queues) {
        let result = trial(tuning);
        interrupt::check()?;
        match result {
            Ok(iops) => {
                eprintln!("{row:<14} trial {tuning}  requests/s {iops:.0}");
                results.push((tuning, iops));
            }
            Err(error) => eprintln!("{row:<14} trial {tuning}  FAILED: {error:#}"),
        }
    }
    let fastest = results.into_iter().max_by(|one, other| one.1.total_cmp(&other.1));
    Ok(fastest
        .with_context(|| format!("all of QEMU's trials of {row} failed"))?
        .0)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn the_fastest_working_trial_wins() {
        let trial = |tuning: Tuning| match tuning.aio {
            "io_uring" => bail!("not supported"),
            "native" => Ok(f64::from(2 * tuning.iothreads)),
            _ => Ok(1.0),
        };
        assert_eq!(select(&[], "row", 1, trial).unwrap().to_string(), "native");
        assert_eq!(select(&[], "row", 4, trial).unwrap().to_string(), "native-4");
        assert!(select(&[], "row", 1, |_| bail!("no QEMU")).is_err());
    }

    #[test]
    fn choices_skip_the_trials() {
        let choices = ["one=native-4", "threads"].map(|text| text.parse().unwrap());
        let selected = |row| {
            select(&choices, row, 4, |_| panic!("a trial"))
                .unwrap()
                .to_string()
        };
        assert_eq!([selected("one"), selected("other")], ["native-4", "threads"]);
        assert!(
            "uring"
                .parse::<Choice>()
                .unwrap_err()
                .contains("io_uring, native")
        );
    }
}
