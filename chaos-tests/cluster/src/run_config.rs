//! What `cargo xtask chaos` passes to the programs `drover-soak` and `drover-losses`: one argument, JSON.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::machine::missing_requirement;
use crate::{Machines, Settings, Setup};

/// A run ends after so many failures.
pub const FAILURES_MAX: u64 = 5;

/// The guest memory of each host.
const HOST_MEMORY_MIB: u64 = 2048;

/// The configuration of a run.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunConfig {
    /// The folder of the daemons' chaos binaries.
    pub binaries: PathBuf,
    /// The probe guest's kernel.
    pub probe: PathBuf,
    /// Where the logs of failures go.
    pub logs: PathBuf,
    /// Everything random is drawn from it.
    pub seed: u64,
    /// The number of the first kill or round.
    pub from: u64,
    /// How many kills or rounds, at most.
    pub count: u64,
    /// No further kill or round begins after this time.
    pub minutes: Option<u64>,
}

impl RunConfig {
    /// Reads the program's argument and checks that this machine can run a cluster. `made_by` is the command that starts the program.
    pub fn from_args(made_by: &str) -> Result<Self, String> {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        let config = match arguments.as_slice() {
            [text] => serde_json::from_str::<Self>(text).map_err(|error| error.to_string()),
            _ => Err("expected one argument, the configuration as JSON".to_owned()),
        };
        let config = config.map_err(|why| format!("start this program with `{made_by}`: {why}"))?;
        match missing_requirement(&config.binaries, &config.probe, made_by) {
            Some(why) => Err(format!("no cluster can run here: {why}")),
            None => Ok(config),
        }
    }

    /// `minutes` as a duration.
    pub fn time_limit(&self) -> Option<Duration> {
        self.minutes
            .map(|minutes| Duration::from_secs(minutes.saturating_mul(60)))
    }

    /// What the run's clusters are started from.
    pub fn setup(&self, settings: Settings, hosts: usize) -> Setup {
        Setup {
            settings,
            binaries: self.binaries.clone(),
            probe: self.probe.clone(),
            hosts,
            machines: Machines::default(),
            host_memory_mib: HOST_MEMORY_MIB,
            watched: true,
            sandbox: None,
            as_root: false,
            raises_priority: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_with_an_unknown_word_is_refused() {
        let text = r#"{"binaries": "b", "probe": "p", "logs": "l", "seed": 1, "from": 1, "count": 1, "minutes": null}"#;
        assert!(serde_json::from_str::<RunConfig>(text).is_ok());
        assert!(serde_json::from_str::<RunConfig>(&text.replace("seed", "sead")).is_err());
    }
}
