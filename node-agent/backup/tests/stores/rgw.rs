//! Starts Ceph's S3 gateway on the loopback interface, with one monitor and one OSD that keeps its data in memory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use drover_capabilities::reserved_addr;
use drover_emulated_host::{cache_dir, missing_for, unpacked};
use drover_proto::v1::StoreAccess;
use tempfile::TempDir;

use crate::common::{SECRET, USER, access};
use crate::servers::{create_bucket, tied};

const DAEMONS: [&str; 3] = ["ceph-mon", "ceph-osd", "radosgw"];
/// Unpacked even if they are installed, so that all are of one version and in one place.
const SUPPORT: [&str; 5] = [
    "ceph-base",
    "ceph-common",
    "librados2",
    "librgw2",
    "python3-rados",
];
const LIBRARIES: [&str; 4] = [
    "usr/lib/x86_64-linux-gnu",
    "usr/lib/x86_64-linux-gnu/ceph",
    "lib/x86_64-linux-gnu",
    "usr/lib",
];
const UUID: &str = "d407e400-0000-4000-8000-000000000003";

/// The running daemons, which are killed on drop.
pub struct Rgw {
    /// The unpacked packages.
    root: PathBuf,
    folder: TempDir,
    daemons: Vec<Child>,
}

fn unpack() -> PathBuf {
    let choose = || {
        let mut packages: Vec<String> = DAEMONS.into_iter().chain(SUPPORT).map(str::to_owned).collect();
        for package in DAEMONS {
            packages.extend(missing_for(package)?);
        }
        packages.sort();
        packages.dedup();
        Ok(packages)
    };
    unpacked(&cache_dir().unwrap(), "ceph-gateway", choose).unwrap()
}

impl Rgw {
    /// Returns the gateway, and the settings of a store with Object Lock.
    pub fn start() -> (Self, StoreAccess) {
        let mut rgw = Self {
            root: unpack(),
            folder: tempfile::tempdir().unwrap(),
            daemons: Vec::new(),
        };
        let (monitor, gateway) = (reserved_addr(), reserved_addr());
        for daemon in ["mon", "osd"] {
            fs::create_dir(rgw.path(daemon)).unwrap();
        }
        fs::write(rgw.path("ceph.conf"), rgw.configuration(monitor, gateway)).unwrap();
        rgw.run(&format!(
            "monmaptool --create --fsid {UUID} --addv a [v2:{monitor}] monmap"
        ));
        rgw.run("ceph-mon -i a --mkfs --monmap monmap");
        rgw.spawn("ceph-mon -f -i a");
        rgw.run(&format!("ceph osd new {UUID}"));
        rgw.run(&format!("ceph-osd -i 0 --mkfs --osd-uuid {UUID}"));
        rgw.spawn("ceph-osd -f -i 0");
        rgw.run(&format!("radosgw-admin user create --uid test --display-name test --access-key {USER} --secret-key {SECRET}"));
        rgw.spawn("radosgw -f");
        let start = Instant::now();
        while !create_bucket(gateway, true) {
            assert!(start.elapsed() < Duration::from_secs(120), "{}", rgw.log());
            thread::sleep(Duration::from_millis(100));
        }
        let mut store = access(&format!("s3:http://{gateway}/vms/site"));
        store.store.get_or_insert_default().object_lock_days = 1;
        (rgw, store)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn log(&self) -> String {
        ["log", "client.admin.log"]
            .map(|name| fs::read_to_string(self.path(name)).unwrap_or_default())
            .concat()
    }

    fn configuration(&self, monitor: SocketAddr, gateway: SocketAddr) -> String {
        let libraries = self.root.join(LIBRARIES[0]);
        let (folder, libraries) = (self.folder.path().display(), libraries.display());
        format!(
            "[global]
fsid = {UUID}
mon host = v2:{monitor}
ms bind msgr1 = false
auth cluster required = none
auth service required = none
auth client required = none
run dir = {folder}
crash dir = {folder}
admin socket =
log file = {folder}/$name.log
mon cluster log file = {folder}/cluster.log
keyring = {folder}/keyring
plugin dir = {libraries}/ceph
erasure code dir = {libraries}/ceph/erasure-code
osd class dir = {libraries}/rados-classes
osd pool default size = 1
osd pool default pg num = 1
osd pool default pg autoscale mode = off
osd pool default read lease ratio = 1000
osd crush chooseleaf type = 0
mon data avail crit = 1
paxos propose interval = 0.05
[mon]
mon data = {folder}/mon
public addr = v2:{monitor}
[osd]
osd data = {folder}/osd
public addr = 127.0.0.1
cluster addr = 127.0.0.1
osd objectstore = memstore
[client]
rgw data = {folder}
rgw frontends = beast endpoint={gateway}
rgw thread pool size = 16
# The gateway's default mode needs authentication.
ms mon client mode = crc
"
        )
    }

    fn command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap();
        let libraries = std::env::join_paths(LIBRARIES.map(|folder| self.root.join(folder)));
        let log = File::options().create(true).append(true).open(self.path("log"));
        let mut command = tied(program);
        command
            .args(arguments.split(' '))
            .current_dir(self.folder.path())
            .env_clear()
            .env("PATH", format!("{}/usr/bin:/usr/bin", self.root.display()))
            .env("LD_LIBRARY_PATH", libraries.unwrap())
            .env("PYTHONPATH", self.root.join("usr/lib/python3/dist-packages"))
            .env("CEPH_CONF", self.path("ceph.conf"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.unwrap());
        command
    }

    fn run(&self, line: &str) {
        // A killed `timeout` would leave its program running.
        let status = self
            .command(&format!("timeout 120 setpriv --pdeathsig KILL {line}"))
            .status()
            .unwrap();
        assert!(status.success(), "{line}: {}", self.log());
    }

    fn spawn(&mut self, line: &str) {
        self.daemons.push(self.command(line).spawn().unwrap());
    }
}

impl Drop for Rgw {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
