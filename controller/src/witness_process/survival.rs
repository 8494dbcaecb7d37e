//! Detects whether a witness process would be killed together with its controller. The cluster would then count on a
//! protection that it does not have.

use std::env;

/// Set to 1 by a systemd unit that has `KillMode=process`.
const MARKER: &str = "DROVER_WITNESS_SURVIVES";
/// Programs that run as process 1 of a container, and exit with their child.
const CONTAINER_INITS: [&str; 4] = ["docker-init", "tini", "dumb-init", "catatonit"];
/// As process 1, a shell ends its container at the end of its script.
const SHELLS: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];

/// How the controller was started.
#[derive(Default)]
pub(super) struct Launch {
    pid: u32,
    parent_pid: u32,
    parent_name: String,
    /// The parent's arguments, separated by NUL. A script has its own name, but its shell is the first argument.
    parent_cmdline: String,
    /// Whether the environment comes from a systemd unit. Shells and CI jobs inherit it too.
    is_in_unit: bool,
    /// The unit's main process. systemd names it from version 248 on.
    main_pid: Option<u32>,
    has_marker: bool,
}

impl Launch {
    pub(super) fn of_this_process() -> Self {
        let parent_pid = std::os::unix::process::parent_id();
        let parent_name = std::fs::read_to_string(format!("/proc/{parent_pid}/comm")).unwrap_or_default();
        Self {
            pid: std::process::id(),
            parent_pid,
            parent_name: parent_name.trim_end().to_owned(),
            parent_cmdline: std::fs::read_to_string(format!("/proc/{parent_pid}/cmdline"))
                .unwrap_or_default(),
            is_in_unit: env::var_os("INVOCATION_ID").is_some(),
            main_pid: env::var("SYSTEMD_EXEC_PID").ok().and_then(|pid| pid.parse().ok()),
            has_marker: env::var_os(MARKER).is_some_and(|value| value == "1"),
        }
    }

    /// Why a child would not outlive the controller, with the remedy.
    pub(super) fn obstacle(&self) -> Option<String> {
        let program = self.parent_cmdline.split('\0').next().unwrap_or_default();
        let is_shell = SHELLS.contains(&program.rsplit('/').next().unwrap_or_default());
        let has_container_init =
            self.parent_pid == 1 && (is_shell || CONTAINER_INITS.contains(&self.parent_name.as_str()));
        if self.pid == 1 || (has_container_init && !self.has_marker) {
            return Some(
                "it would end with the controller's container; use `ctl cluster set --witnesses hosts`"
                    .to_owned(),
            );
        }
        let is_main = match self.main_pid {
            // The parent may be a wrapper script.
            Some(main) => main == self.pid || main == self.parent_pid,
            None => self.is_in_unit && self.parent_name == "systemd",
        };
        (is_main && !self.has_marker).then(|| {
            format!("systemd would stop it with the controller; add KillMode=process and Environment={MARKER}=1 to the unit")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launch(pid: u32, parent_pid: u32, parent_name: &str) -> Launch {
        Launch {
            pid,
            parent_pid,
            parent_name: parent_name.to_owned(),
            ..Launch::default()
        }
    }

    #[test]
    fn main_process_of_a_container_gets_no_witness() {
        assert!(launch(1, 0, "").obstacle().unwrap().contains("container"));
        assert!(launch(7, 1, "tini").obstacle().unwrap().contains("container"));
        assert_eq!(launch(7, 1, "supervisord").obstacle(), None);
    }

    #[test]
    fn only_a_shell_that_is_process_1_needs_the_marker() {
        for (parent_pid, has_marker, is_obstacle) in [(1, false, true), (1, true, false), (6, false, false)] {
            let launch = Launch {
                parent_cmdline: "/bin/sh\0/entrypoint.sh\0".to_owned(),
                has_marker,
                ..launch(7, parent_pid, "entrypoint.sh")
            };
            assert_eq!(launch.obstacle().is_some(), is_obstacle);
        }
    }

    #[test]
    fn only_the_main_process_of_a_unit_needs_the_marker() {
        for (mut launch, main_pid, is_main) in [
            (launch(70, 1, "systemd"), Some(70), true),
            (launch(70, 1, "systemd"), None, true),
            (launch(70, 60, "sh"), Some(60), true),
            (launch(70, 60, "bash"), Some(50), false),
            (launch(70, 60, "bash"), None, false),
        ] {
            (launch.is_in_unit, launch.main_pid) = (true, main_pid);
            assert_eq!(launch.obstacle().is_some(), is_main, "{main_pid:?}");
            launch.has_marker = true;
            assert_eq!(launch.obstacle(), None);
        }
    }

    #[test]
    fn packaged_unit_spares_the_witness() {
        let unit = include_str!("../../../deploy/systemd/drover-controller.service");
        assert!(unit.contains(&format!("\nKillMode=process\nEnvironment={MARKER}=1\n")));
    }
}
