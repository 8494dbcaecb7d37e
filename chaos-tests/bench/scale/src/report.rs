//! Prints the figures, and writes them as JSON: the results at the top level, the cost of each phase under `phases`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

pub struct Report {
    file: Option<PathBuf>,
    figures: Value,
}

impl Report {
    /// A figure that was not reached is null or absent.
    pub fn new(file: Option<PathBuf>, hosts: usize, vms: usize) -> Result<Self> {
        let figures = json!({
            "hosts": hosts, "vms": vms,
            "idle_cores": null, "change_cpu_ms": null, "failover_s": null, "wrongly_down": null,
        });
        let report = Self { file, figures };
        report.write()?;
        Ok(report)
    }

    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.figures[name] = show(name, value.into());
    }

    pub fn set_of_phase(&mut self, phase: &str, name: &str, value: impl Into<Value>) {
        self.figures["phases"][phase][name] = show(name, value.into());
    }

    /// Sets `NAME_p50_ms` and `NAME_p99_ms`, by nearest rank.
    pub fn set_percentiles(&mut self, name: &str, mut times: Vec<Duration>) {
        times.sort_unstable();
        for percent in [50, 99] {
            let time = times.get((times.len() * percent).div_ceil(100).saturating_sub(1));
            self.set(
                &format!("{name}_p{percent}_ms"),
                time.map(|time| time.as_secs_f64() * 1e3),
            );
        }
    }

    pub fn write(&self) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        std::fs::write(file, format!("{:#}\n", self.figures))
            .with_context(|| format!("writing {}", file.display()))
    }
}

fn show(name: &str, mut value: Value) -> Value {
    round(&mut value);
    println!("  {name:<24} {value}");
    value
}

/// Keeps three decimals.
fn round(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.values_mut().for_each(round);
    } else if value.is_f64() {
        *value = value.as_f64().map(|number| (number * 1e3).round() / 1e3).into();
    }
}
