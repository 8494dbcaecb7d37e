//! The three controller processes, with default settings.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Child;

use anyhow::{Context, Result};
use drover_pki::IdentityKind;
use serde_json::json;

use crate::certificates::{CLUSTER_ID, Certificates};
use crate::process;

pub const NAMES: [&str; 3] = ["c1", "c2", "c3"];
/// Not 127.0.0.1, where an outgoing connection could take the port of a killed controller.
pub const IP: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 1);

pub struct Controller {
    pub addr: SocketAddr,
    pub api_addr: SocketAddr,
    pub home: PathBuf,
    program: PathBuf,
    child: Option<Child>,
    /// CPU seconds of its earlier processes.
    earlier_cpu_s: f64,
}

/// Configures and starts the controllers.
pub fn start(binaries: &Path, folder: &Path, certificates: &Certificates) -> Result<Vec<Controller>> {
    let addrs = free_addrs(3 * NAMES.len())?;
    let (addrs, others) = addrs.split_at(NAMES.len());
    let (api_addrs, witness_addrs) = others.split_at(NAMES.len());
    let member = |at: usize| json!({"id": at + 1, "name": NAMES[at], "addr": addrs[at]});
    let members: Vec<_> = (0..NAMES.len()).map(member).collect();
    let mut controllers = Vec::new();
    for (at, name) in NAMES.into_iter().enumerate() {
        let (addr, api_addr, home) = (addrs[at], api_addrs[at], folder.join(name));
        let mut config = json!({
            "cluster_id": CLUSTER_ID, "id": at + 1, "name": name, "data_dir": "data", "members": members,
            "listen": addr, "advertise": addr, "api_listen": api_addr,
            "tls": certificates.files(IdentityKind::Controller, name)?,
        });
        if have_witnesses(binaries)? {
            config["witness_port"] = witness_addrs[at].port().into();
        }
        fs::create_dir(&home)?;
        fs::write(home.join("controller.json"), config.to_string())?;
        let program = binaries.join("drover-controller");
        let mut controller = Controller {
            addr,
            api_addr,
            home,
            program,
            child: None,
            earlier_cpu_s: 0.0,
        };
        controller.start(false)?;
        controllers.push(controller);
    }
    Ok(controllers)
}

/// Whether these controllers start witness processes. Older ones choose the keepers of the first hosts.
pub fn have_witnesses(binaries: &Path) -> Result<bool> {
    let program = binaries.join("drover-controller");
    let help = process::command(&program).arg("--help").output();
    let help = help.with_context(|| format!("starting {}", program.display()))?;
    Ok(String::from_utf8_lossy(&help.stdout).contains("witness_port"))
}

pub fn free_addrs(count: usize) -> std::io::Result<Vec<SocketAddr>> {
    let listeners: Result<Vec<_>, _> = (0..count).map(|_| TcpListener::bind((IP, 0))).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}

impl Controller {
    pub fn start(&mut self, is_behind_keepers: bool) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.home.with_extension("log"))?;
        let mut command = process::command(&self.program);
        if is_behind_keepers {
            process::start_behind_keepers(&mut command);
        }
        command.arg("--config").arg(self.home.join("controller.json"));
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        self.child = Some(child.with_context(|| format!("starting {}", self.program.display()))?);
        Ok(())
    }

    /// Sends SIGKILL, and waits for the process to end.
    pub fn kill(&mut self) {
        self.earlier_cpu_s = self.cpu_s();
        if let Some(mut child) = self.child.take() {
            // It may have ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub fn cpu_s(&self) -> f64 {
        self.earlier_cpu_s
            + self
                .child
                .as_ref()
                .map_or(0.0, |child| process::cpu_s(child.id()))
    }

    /// Its witness process, which outlives it.
    pub fn witness_pid(&self) -> Option<u32> {
        process::with_option("--witness", &self.home)
    }

    pub fn rss_mib(&self) -> Option<u64> {
        process::rss_mib(self.child.as_ref()?.id())
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.kill();
        if let Some(pid) = self.witness_pid() {
            process::kill(pid);
        }
    }
}
