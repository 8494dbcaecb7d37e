//! Properties and descriptions of maintenance runs, which the controllers and all interfaces share.

use std::time::Duration;

use crate::Code;
use crate::v1::{HostUpdates, MaintenanceHost, MaintenanceRun, MaintenanceState, MaintenanceStep};

/// The feature level of maintenance runs and of hosts' reports about updates.
pub const FEATURE_LEVEL: u32 = 5;
/// The reason of a run's cordons. Release 0.3.0's `ctl` uses it too.
pub const CORDON_REASON: &str = "maintenance run";
/// Maximum size of `UpdateResult.output`, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 4_096;
/// The longest `WatchMaintenanceRequest.wait_ms` that keeps a client in its run.
pub const CLIENT_INTERVAL: Duration = Duration::from_secs(2);
/// Time without a call after which a run's client counts as gone.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of names in one list of a description.
const NAMES_MAX: usize = 8;

/// The last [`OUTPUT_BYTES_MAX`] bytes of a program's output, without surrounding white space.
pub fn output_tail(output: &str) -> &str {
    let output = output.trim();
    let first = output.len().saturating_sub(OUTPUT_BYTES_MAX);
    let start = (first..output.len()).find(|at| output.is_char_boundary(*at));
    start.map_or("", |start| &output[start..])
}

impl HostUpdates {
    /// The number of packages that a run would update.
    pub fn package_count(&self, with_drover: bool) -> u32 {
        let own = if with_drover { self.drover_packages } else { 0 };
        self.packages.saturating_add(own)
    }

    /// Whether a run would reboot the host even without updates.
    pub fn needs_reboot(&self) -> bool {
        self.reboot_needed || self.ceph_restart_needed
    }
}

impl MaintenanceStep {
    /// Whether the host is out of service, or is not yet proved healthy.
    pub fn is_out(self) -> bool {
        (Self::Draining..=Self::Refilling).contains(&self)
    }

    /// Whether the run has nothing more to do with the host.
    pub fn is_final(self) -> bool {
        self >= Self::Done
    }
}

impl MaintenanceHost {
    /// Describes the step or the result.
    pub fn summary(&self) -> String {
        let host = &self.host;
        let doing = match self.step() {
            MaintenanceStep::Unspecified => "is in an unknown step",
            MaintenanceStep::Queued | MaintenanceStep::Ready => "waits for its turn",
            MaintenanceStep::Downloading => "downloads its updates",
            MaintenanceStep::Draining => "is being drained",
            MaintenanceStep::Updating => "is drained, and is being updated",
            MaintenanceStep::Rebooting => "is updated, and the run waits for its reboot",
            MaintenanceStep::Verifying => "is being checked",
            MaintenanceStep::Refilling => "takes VMs again",
            MaintenanceStep::Done => return format!("{host} is done: {}", self.result()),
            MaintenanceStep::UpToDate => "is up to date",
            MaintenanceStep::Skipped => "was skipped",
        };
        match (&self.failure, &self.waits_for) {
            (Some(why), _) if self.step() == MaintenanceStep::Skipped => {
                format!("{host} {doing}: {}", why.message)
            }
            (Some(why), _) | (None, Some(why)) => format!("{host}: {}", why.message),
            (None, None) => format!("{host} {doing}"),
        }
    }

    fn result(&self) -> String {
        let packages = match self.packages {
            0 => String::new(),
            1 => "1 package updated, ".to_owned(),
            count => format!("{count} packages updated, "),
        };
        let has_new_kernel = ![self.old_kernel.as_str(), ""].contains(&self.new_kernel.as_str());
        let result = match self.rebooted {
            true if has_new_kernel => format!("{packages}rebooted into kernel {}", self.new_kernel),
            true => format!("{packages}rebooted"),
            false => format!("{packages}not rebooted"),
        };
        match Vec::from_iter(self.stayed.iter().map(String::as_str))[..] {
            [] => result,
            ref stayed => format!("{result}; VMs that could not return: {}", listed(stayed)),
        }
    }
}

impl MaintenanceRun {
    /// Whether the run is running or paused.
    pub fn is_unfinished(&self) -> bool {
        matches!(self.state(), MaintenanceState::Running | MaintenanceState::Paused)
    }

    /// The entry of a host.
    pub fn host(&self, name: &str) -> Option<&MaintenanceHost> {
        self.hosts.iter().find(|entry| entry.host == name)
    }

    /// The hosts whose current steps have failed.
    pub fn failed_hosts(&self) -> impl Iterator<Item = &MaintenanceHost> {
        (self.hosts.iter()).filter(|entry| entry.failure.is_some() && !entry.step().is_final())
    }

    /// Describes the progress or the result, and names every host and controller that stays unpatched.
    pub fn summary(&self) -> String {
        let state = match self.state() {
            MaintenanceState::Running => "is in progress",
            MaintenanceState::Paused => "is paused",
            MaintenanceState::Done => "is done",
            MaintenanceState::Aborted => "was aborted",
            MaintenanceState::Expired => "has ended early",
            MaintenanceState::Unspecified => "is in an unknown state",
        };
        let is_done = |entry: &MaintenanceHost| entry.step() == MaintenanceStep::Done;
        let count = |is_counted: &dyn Fn(&MaintenanceHost) -> bool| {
            self.hosts.iter().filter(|entry| is_counted(entry)).count()
        };
        let mut text = format!(
            "maintenance run {} {state}: {} of {} hosts maintained, {} rebooted",
            self.number,
            count(&is_done),
            self.hosts.len(),
            count(&|entry| is_done(entry) && entry.rebooted),
        );
        match count(&|entry| entry.step() == MaintenanceStep::UpToDate) {
            0 => {}
            current => text += &format!(", {current} already up to date"),
        }
        let names = |is_named: &dyn Fn(&MaintenanceHost) -> bool| -> Vec<&str> {
            let named = self.hosts.iter().filter(|entry| is_named(entry));
            named.map(|entry| entry.host.as_str()).collect()
        };
        let has_ended = !self.is_unfinished();
        let lists = [
            (
                "skipped",
                names(&|entry| entry.step() == MaintenanceStep::Skipped),
            ),
            (
                "missing some of their VMs",
                names(&|entry| is_done(entry) && !entry.stayed.is_empty()),
            ),
            (
                "not finished",
                names(&|entry| has_ended && !entry.step().is_final()),
            ),
            (
                "controllers not patched (no agent)",
                self.unpatched_controllers.iter().map(String::as_str).collect(),
            ),
        ];
        for (what, names) in lists.iter().filter(|(_, names)| !names.is_empty()) {
            text += &format!("; {what}: {}", listed(names));
        }
        text
    }

    /// The commands that continue or end a paused run.
    pub fn remedy(&self) -> Option<String> {
        if self.state() != MaintenanceState::Paused {
            return None;
        }
        let has_code = |code: Code| (self.reason.as_ref()).is_some_and(|why| why.code == code.as_str());
        let resume = match self.exec && (self.client.is_empty() || has_code(Code::ClientLost)) {
            true => "the same `ctl maintenance run --exec` command",
            false => "`ctl maintenance resume`",
        };
        let mut text = match has_code(Code::Cancelled) || has_code(Code::ClientLost) {
            true => format!("continue with {resume}"),
            false => format!("remove the cause, and continue with {resume}"),
        };
        if let Some(MaintenanceHost { host, began_ms, .. }) = self.failed_hosts().next()
            && *began_ms != 0
        {
            text += &format!(
                "; add `--skip {host}` to go on without {host}, which takes VMs again after `ctl host restore {host}`"
            );
        }
        let is_empty = |entry: &&MaintenanceHost| {
            entry.step() == MaintenanceStep::Draining
                || (entry.step() == MaintenanceStep::Updating && entry.order.is_none())
        };
        if let Some(MaintenanceHost { host, .. }) = self
            .hosts
            .iter()
            .filter(is_empty)
            .find(|entry| entry.failure.is_none())
        {
            text += &format!("; until then {host} takes no VMs, unless you run `ctl host restore {host}`");
        }
        Some(text + "; `ctl maintenance abort` ends the run")
    }
}

fn listed(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_cut_between_characters() {
        let output = format!("first{}last\n", "é".repeat(OUTPUT_BYTES_MAX));
        let tail = output_tail(&output);
        assert!(tail.starts_with('é') && tail.ends_with("last") && tail.len() <= OUTPUT_BYTES_MAX);
        assert_eq!(output_tail(" \n"), "");
    }

    #[test]
    fn result_says_whether_the_host_has_rebooted() {
        let done = |packages, rebooted, new_kernel: &str| MaintenanceHost {
            host: "host1".into(),
            step: MaintenanceStep::Done.into(),
            old_kernel: "6.1.0-1".into(),
            new_kernel: new_kernel.into(),
            packages,
            rebooted,
            ..MaintenanceHost::default()
        };
        assert_eq!(done(0, false, "").summary(), "host1 is done: not rebooted");
        assert_eq!(
            done(1, true, "6.1.0-1").summary(),
            "host1 is done: 1 package updated, rebooted"
        );
        assert_eq!(
            done(2, true, "6.1.0-2").summary(),
            "host1 is done: 2 packages updated, rebooted into kernel 6.1.0-2"
        );
    }
}
