//! What `ctl dev hosts` answers, here or in the emulated machine: the processes there, and how many it has ended.

use serde::{Deserialize, Serialize};

use crate::output::Tabular;

/// What `down` has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ended {
    /// Agents.
    pub hosts: usize,
    /// VMMs that were left.
    pub vmms: usize,
}

/// One process; a row of `ctl dev status` too.
#[derive(Serialize, Deserialize)]
pub struct ProcessView {
    /// A daemon's name, `emulated machine`, `keeper of HOST`, `witness of CONTROLLER`, or a VMM's VM, host and instance.
    pub name: String,
    /// `controller`, `witness`, `agent`, `keeper`, `vmm` or `qemu`.
    pub kind: String,
    /// `up` or `down`.
    pub state: String,
    /// Its process id while it runs.
    pub pid: Option<i32>,
    /// `ip:port` of a daemon.
    pub addr: Option<String>,
    /// The path of its log.
    pub log: String,
    /// Where the log is in the folder, for the table.
    #[serde(skip)]
    pub log_inside: String,
}

impl Tabular for ProcessView {
    const HEAD: &'static [&'static str] = &["NAME", "KIND", "STATE", "PID", "ADDRESS", "LOG"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.kind.clone(),
            self.state.clone(),
            self.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string()),
            self.addr.clone().unwrap_or_else(|| "-".to_owned()),
            self.log_inside.clone(),
        ]
    }
}
