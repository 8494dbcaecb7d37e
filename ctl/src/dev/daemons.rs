//! The daemons of a development cluster: what each is, whether it runs, how it is started.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;

use super::folder::{Folder, Node, dev, write_json};
use super::process::{self, ProcessId};
use super::spawn::{self, Log};
use super::vmms;
use crate::failure::{CliError, Result};

/// What a daemon is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Holds the cluster's state.
    Controller,
    /// A host.
    Agent,
}

impl Kind {
    fn program(self) -> &'static str {
        match self {
            Self::Controller => "drover-controller",
            Self::Agent => "drover-agent",
        }
    }
}

/// A daemon of the cluster, running or not.
pub struct Daemon {
    /// What it is.
    pub kind: Kind,
    /// Its name and address.
    pub node: Node,
    dir: PathBuf,
}

/// All daemons of the cluster.
pub fn daemons(folder: &Folder) -> Vec<Daemon> {
    let daemon = |kind| {
        move |node: &Node| Daemon {
            kind,
            node: node.clone(),
            dir: folder.member_dir(&node.name),
        }
    };
    let controllers = folder.plan.controllers.iter().map(daemon(Kind::Controller));
    controllers
        .chain(folder.plan.hosts.iter().map(daemon(Kind::Agent)))
        .collect()
}

impl Daemon {
    /// Its configuration.
    fn config(&self) -> PathBuf {
        self.dir.join("config.json")
    }

    /// What it writes.
    pub fn log(&self) -> PathBuf {
        self.dir.join("daemon.log")
    }

    /// The process, if it lives: the one that was recorded, else one with our configuration.
    pub fn process(&self) -> Option<ProcessId> {
        let recorded = fs::read(self.dir.join("daemon.json")).ok();
        recorded
            .and_then(|json| serde_json::from_slice::<ProcessId>(&json).ok())
            .filter(ProcessId::alive)
            .or_else(|| {
                let config = self.config();
                process::find(self.kind.program(), |path| path == config)
                    .pop()
                    .map(|found| found.process)
            })
    }

    /// Starts it, whatever runs already.
    pub fn start(&self, program: &Path) -> Result<Started> {
        let failed = |error| {
            CliError::io(
                format!("cannot start {} ({})", self.node.name, program.display()),
                &error,
            )
        };
        let (child, log) = spawn::detached(program, &self.config(), &self.log()).map_err(failed)?;
        let pid = i32::try_from(child.id()).unwrap_or(0);
        if let Some(process) = ProcessId::from_pid(pid) {
            write_json(&self.dir.join("daemon.json"), &serde_json::json!(process))?;
        }
        Ok(Started {
            name: self.node.name.clone(),
            child,
            log,
        })
    }
}

/// A daemon that this `up` started.
pub struct Started {
    name: String,
    child: Child,
    log: Log,
}

impl Started {
    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// An error when it has ended.
    pub fn check(&mut self) -> Result<()> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(dev(format!(
                "{} exited ({status}); the end of its log {}:\n{}",
                self.name,
                self.log.path.display(),
                self.log.tail()
            ))),
            Err(error) => Err(CliError::io(&self.name, &error)),
        }
    }
}

/// Starts the daemons of a kind that do not run.
pub fn start_missing(folder: &Folder, programs: &Programs, kind: Kind) -> Result<Vec<Started>> {
    let program = programs.daemon(kind)?;
    daemons(folder)
        .iter()
        .filter(|daemon| daemon.kind == kind && daemon.process().is_none())
        .map(|daemon| daemon.start(&program))
        .collect()
}

/// The folders in which programs are looked for: that of `ctl`, then those of PATH.
pub struct Programs(Vec<PathBuf>);

impl Programs {
    /// Those of this process.
    pub fn new() -> Self {
        let mut folders: Vec<_> = own_folder().into_iter().collect();
        folders.extend(std::env::var_os("PATH").iter().flat_map(std::env::split_paths));
        Self(folders)
    }

    /// A daemon's program.
    pub fn daemon(&self, kind: Kind) -> Result<PathBuf> {
        self.find(kind.program())
    }

    /// The VMM.
    pub fn vmm(&self) -> Result<PathBuf> {
        self.find(vmms::PROGRAM)
    }

    fn find(&self, name: &str) -> Result<PathBuf> {
        locate(name, &self.0).ok_or_else(|| {
            dev(format!(
                "{name} not found beside ctl or on PATH; build it with `cargo build` in the source folder"
            ))
        })
    }
}

/// The folder that this program is in.
pub fn own_folder() -> Option<PathBuf> {
    std::env::current_exe().ok()?.parent().map(Path::to_owned)
}

fn locate(name: &str, folders: &[PathBuf]) -> Option<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let runnable = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
    };
    folders
        .iter()
        .filter(|folder| folder.is_absolute())
        .map(|folder| folder.join(name))
        .find(runnable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_the_first_that_can_be_run() {
        use std::os::unix::fs::PermissionsExt;
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let folders = [one.path().to_owned(), two.path().to_owned()];
        fs::write(one.path().join("drover-vmm"), "").unwrap();
        fs::write(two.path().join("drover-vmm"), "").unwrap();
        assert_eq!(locate("drover-vmm", &folders), None);
        fs::set_permissions(two.path().join("drover-vmm"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(
            locate("drover-vmm", &folders),
            Some(two.path().join("drover-vmm"))
        );
    }

    #[test]
    fn a_cluster_has_three_controllers_and_three_hosts_and_none_runs_before_up() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(&dir.path().join("dev"), false, Default::default()).unwrap();
        let daemons = daemons(&folder);
        let names: Vec<_> = daemons.iter().map(|daemon| daemon.node.name.as_str()).collect();
        assert_eq!(names, ["c1", "c2", "c3", "host1", "host2", "host3"]);
        assert!(daemons.iter().all(|daemon| daemon.process().is_none()));
    }

    #[test]
    fn a_daemon_that_dies_is_reported_with_its_last_words() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("daemon");
        fs::write(&program, "#!/bin/sh\necho port is taken >&2\nexit 3\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let node = Node {
            name: "c1".to_owned(),
            port: 1,
        };
        let daemon = Daemon {
            kind: Kind::Controller,
            node,
            dir: dir.path().to_owned(),
        };
        let mut started = daemon.start(&program).unwrap();
        started.child.wait().unwrap();
        let failure = started.check().unwrap_err();
        assert!(
            failure.message.contains("port is taken") && failure.message.contains("c1"),
            "{}",
            failure.message
        );
    }
}
