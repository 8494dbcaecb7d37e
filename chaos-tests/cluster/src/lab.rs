//! Machines with systemd on one network, for tests of what an administrator types.
//!
//! ```text
//!   lab.sh ── bridge ──┬─ machine.sh ── systemd ── drover-agent.service ── VMMs
//!                      └─ …
//! ```
//!
//! Each machine has namespaces and an init system of its own, and this machine's root folder, or another release's, below its own
//! changes. All share the empty folder `/mnt/shared` and the folder in which commands run, which has the programs and the probe in
//! `target/release`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use drover_capabilities::{Capability, require};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::machine::{FOLDER, assert_built, can_run_guests, groups, remove_group, sweep, target_dir};
use crate::{await_some, await_within};

/// A storage host without a leader stays up for three minutes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(240);

const PROGRAMS: [&str; 5] = [
    "drover-controller",
    "drover-agent",
    "drover-vmm",
    "drover-backup",
    "ctl",
];

/// The root folder of the source code.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The folder with the tests' programs, and the probe.
pub fn test_programs() -> (PathBuf, PathBuf) {
    let target = target_dir().expect("tests run from a target folder");
    let (binaries, probe) = (target.join("chaos-bin"), target.join("guest/probe"));
    assert_built(&binaries, &probe, "cargo xtask test");
    (binaries, probe)
}

/// The join token in a command's output.
pub fn token_in(said: &str) -> String {
    let token = said
        .split_whitespace()
        .find(|word| word.starts_with("drover-join_"));
    token.unwrap_or_else(|| panic!("no token in: {said}")).to_owned()
}

/// The machines; they end when this is dropped.
pub struct Lab {
    child: Child,
    folder: TempDir,
    group: PathBuf,
}

impl Lab {
    /// Boots machines, given by name and address. `None` if the test is skipped.
    pub fn or_skip(machines: &[(&str, &str)]) -> Option<Self> {
        if !can_run_guests() || !require(&[Capability::Systemd, Capability::Cgroup2]) {
            return None;
        }
        let (binaries, probe) = test_programs();
        Some(Self::start(Self::new_folder(&binaries, &probe), machines))
    }

    /// Creates the folder of a lab with these programs.
    pub(crate) fn new_folder(binaries: &Path, probe: &Path) -> TempDir {
        sweep();
        let folder = tempfile::Builder::new()
            // As the clusters' folders are called: what a test that was killed leaves is swept away by the next.
            .prefix(&format!("{FOLDER}{}-lab-", std::process::id()))
            .tempdir()
            .expect("a folder");
        let release = folder.path().join("installed/target/release");
        fs::create_dir_all(&release).expect("a folder");
        fs::create_dir(folder.path().join("shared")).expect("a folder");
        for program in PROGRAMS {
            let built = binaries.join(program).canonicalize();
            let built = built.unwrap_or_else(|error| panic!("{program} in {}: {error}", binaries.display()));
            if fs::hard_link(&built, release.join(program)).is_err() {
                fs::copy(&built, release.join(program)).expect("a program can be copied");
            }
        }
        fs::copy(probe, release.join("probe")).expect("the probe");
        folder
    }

    /// Gives a machine in a lab's folder a result of `root.sh` instead of this machine's root folder.
    pub(crate) fn set_system(folder: &Path, machine: &str, root: &Path) {
        let own = folder.join("machines").join(machine);
        fs::create_dir_all(&own).expect("a folder");
        symlink(root, own.join("system")).expect("a link");
    }

    /// Boots machines in a [new folder](Self::new_folder). They end with the calling thread.
    pub(crate) fn start(folder: TempDir, machines: &[(&str, &str)]) -> Self {
        let group = groups()
            .expect("cgroup2 is mounted")
            .join(folder.path().file_name().expect("a folder has a name"));
        fs::create_dir(&group).expect("a control group");
        let script = repository().join("chaos-tests/cluster/src/lab/lab.sh");
        let mut child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "unshare", "--net", "sh"])
            .args([&script, folder.path(), &group])
            .args(machines.iter().map(|(name, address)| format!("{name}={address}")))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("setpriv of util-linux");
        let mut said = String::new();
        let out = child.stdout.take().expect("it is piped");
        BufReader::new(out).read_line(&mut said).expect("a line");
        let lab = Self { child, folder, group };
        assert_eq!(said, "ready\n", "{}", lab.log(machines[0].0));
        for (machine, _) in machines {
            lab.await_on(machine, "systemctl is-system-running", |said| {
                said.trim() == "running"
            });
        }
        lab
    }

    /// Boots a machine that is off. Its services may still be starting afterwards.
    pub fn boot(&self, machine: &str, address: &str) {
        self.await_off(machine);
        let init = self.folder_of(machine).join("init");
        fs::remove_file(&init).expect("the machine has run");
        fs::write(self.folder.path().join("boot"), format!("{machine}={address}\n")).expect("the lab runs");
        await_some(&format!("{machine} to boot"), || {
            match fs::read_to_string(&init) {
                Ok(pid) if pid.ends_with('\n') => Ok(()),
                _ => Err(self.log(machine)),
            }
        });
        self.await_on(machine, "systemctl is-active basic.target", |_| true);
    }

    /// Discards the system of a machine that is off. Its other disks stay.
    pub fn erase_system(&self, machine: &str) {
        self.await_off(machine);
        // Its last processes may still write there.
        let changes = self.folder_of(machine).join("changes");
        fs::rename(&changes, changes.with_extension(self.init(machine).to_string())).expect("a system");
    }

    /// Waits until a machine is off, and puts another release's root folder below the files that it has written.
    pub fn replace_system(&self, machine: &str, root: &Path) {
        self.await_off(machine);
        Self::set_system(self.folder(), machine, root);
        // It would list the former release's libraries.
        let _ = fs::remove_file(self.folder_of(machine).join("changes/etc/ld.so.cache"));
    }

    /// A command whose arguments name a program to run beside the bridge `lan`. The program ends with the calling thread.
    pub(crate) fn on_bridge(&self) -> Command {
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "nsenter", "--net"])
            .arg(format!("--target={}", self.child.id()));
        command
    }

    /// The folder that has the machines' files, and their `/mnt/shared` as `shared`.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn folder_of(&self, machine: &str) -> PathBuf {
        self.folder.path().join("machines").join(machine)
    }

    /// Whether the machine runs. The process id of one that is off may have passed to another process.
    pub fn is_on(&self, machine: &str) -> bool {
        let pid = fs::read_to_string(self.folder_of(machine).join("init")).unwrap_or_default();
        let process = Path::new("/proc").join(pid.trim());
        let groups = fs::read_to_string(process.join("cgroup")).unwrap_or_default();
        let own = self.group.file_name().unwrap_or_default().to_string_lossy();
        groups.contains(&*own) && process.join("root").exists()
    }

    /// The path at which this process finds an absolute path of a running machine.
    pub fn path(&self, machine: &str, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init(machine)).into()
    }

    /// The folder in which the machines run commands.
    pub fn working_dir(&self) -> PathBuf {
        self.folder.path().join("installed")
    }

    /// The process id of a machine's systemd.
    fn init(&self, machine: &str) -> Pid {
        let file = self.folder_of(machine).join("init");
        let text = fs::read_to_string(file).expect("a machine of the lab");
        Pid::from_raw(text.trim().parse().expect("a process id"))
    }

    /// Ends all processes of a machine at once. Its link goes first, so that no peer sees a connection close.
    pub fn cut_power(&self, machine: &str) {
        self.on(machine, "ip link set eth0 down");
        kill(self.init(machine), Signal::SIGKILL).expect("the machine runs");
    }

    /// Gives the name and the address of a machine that is off to the unused machine `spare`, as if the first one was reinstalled.
    pub fn reinstall(&self, machine: &str, address: &str, spare: &str) {
        self.on(
            spare,
            &format!(
                "hostname {machine}; ip -4 address flush dev eth0; ip address add {address}/24 dev eth0"
            ),
        );
        let machines = self.folder.path().join("machines");
        fs::rename(
            machines.join(spare).join("init"),
            machines.join(machine).join("init"),
        )
        .expect("a spare machine");
    }

    /// Opens a machine's file, which stays readable when the machine is off.
    pub fn open(&self, machine: &str, path: &str) -> fs::File {
        fs::File::open(self.path(machine, path)).expect("the file exists")
    }

    /// Waits until a machine has shut down. Runs no command there: systemd would stop it, and `nsenter` with it.
    pub fn await_off(&self, machine: &str) {
        await_within(SHUTDOWN_TIMEOUT, &format!("{machine} to be off"), || {
            match self.is_on(machine) {
                true => Err(self.log(machine)),
                false => Ok(()),
            }
        });
    }

    /// Sets a variable for all later commands on a machine.
    pub fn export(&self, machine: &str, assignment: &str) {
        self.on(machine, &format!("echo 'export {assignment}' >> $BASH_ENV"));
    }

    fn log(&self, machine: &str) -> String {
        let log = self.folder_of(machine).join("log");
        fs::read_to_string(log).unwrap_or_default()
    }

    /// A command that runs `script` on a machine, and fails if the machine is off.
    pub(crate) fn command(&self, machine: &str, script: &str) -> Command {
        if !self.is_on(machine) {
            let mut refusal = Command::new("sh");
            refusal.args(["-c", "echo the machine is off; false"]);
            return refusal;
        }
        let target = format!("--target={}", self.init(machine));
        let mut command = Command::new("nsenter");
        command
            .args([&target, "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--net"])
            .args(["--root", "env", "-i", "HOME=/root"])
            .args(["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "BASH_ENV=/root/environment"])
            .args(["bash", "-ec", &format!("cd /root/drover; {script}")]);
        command
    }

    /// What `script` says on a machine, and whether it went well.
    pub fn try_on(&self, machine: &str, script: &str) -> (bool, String) {
        let ran = self
            .command(machine, script)
            .output()
            .expect("nsenter of util-linux");
        let said = [ran.stdout, ran.stderr].concat();
        (ran.status.success(), String::from_utf8_lossy(&said).into_owned())
    }

    /// The output of a script that must succeed.
    pub fn on(&self, machine: &str, script: &str) -> String {
        let (is_well, said) = self.try_on(machine, script);
        assert!(is_well, "{machine}: {script}\n{said}\n{}", self.journal(machine));
        said
    }

    /// Repeats a script until it succeeds and its output `fits`.
    pub fn await_on(&self, machine: &str, script: &str, fits: impl Fn(&str) -> bool) -> String {
        await_some(&format!("{machine}: {script}"), || {
            let (is_well, said) = self.try_on(machine, script);
            if is_well && fits(&said) {
                Ok(said)
            } else {
                Err(said)
            }
        })
    }

    /// Waits until a machine has one witness process, which listens, and returns its id.
    pub fn await_witness(&self, machine: &str) -> String {
        let script = "ss -Hltn 'sport = 7103' | grep -q .; pgrep -x drover-witness";
        self.await_on(machine, script, |said| said.lines().count() == 1)
    }

    /// The last lines that Drover's daemons have logged.
    pub fn journal(&self, machine: &str) -> String {
        self.try_on(machine, "journalctl --no-pager --lines 60 -u 'drover-*'")
            .1
    }

    /// Puts a file of the page onto a machine.
    pub fn write(&self, machine: &str, file: &str, text: &str) {
        let staged = self.folder.path().join("shared/staged");
        fs::write(&staged, text).expect("a file");
        let group = if file.starts_with("/etc/drover") {
            "drover"
        } else {
            "root"
        };
        self.on(
            machine,
            &format!("install -D -m 640 -g {group} /mnt/shared/staged {file}"),
        );
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The machines' last processes are still ending.
        for _ in 0..500 {
            remove_group(&self.group);
            if !self.group.exists() {
                break;
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}
