//! QEMU's way of moving a disk to another host: `blockdev-mirror` to an NBD server in a second QEMU, over TLS.

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use drover_chaos_cluster::cluster::{host_ip, host_name};
use drover_pki::host_dns;
use serde_json::json;

use super::{FIRST_PORT, PROGRESS_INTERVAL, Vm};
use crate::meter::{Meter, Usage};
use crate::peer::Version;
use crate::{MOVE_TIMEOUT, interrupt, other_host};

/// Earlier versions crash if the guest writes before a write-blocking mirror has allocated its bitmap.
const MIRRORS_BUSY_DISKS: Version = Version(8, 0, 0);

impl Vm<'_> {
    /// Mirrors the disk into the file `copy`, which has its size and no data, while the guest's writes wait for both sides. The
    /// time runs from the start of the target's process until the job has ended, which flushes the copy. The guest's memory stays.
    pub fn mirror(&mut self, copy: &Path) -> Result<(Duration, Usage)> {
        let to = other_host(self.process.at);
        let (host, port) = (host_ip(to), FIRST_PORT.to_string());
        self.machine.add_credentials(&mut self.process, "client")?;
        // The target opens only the copy.
        self.machine.drive = None;
        let (report_pid, pids) = channel();
        let meter = Meter::start(&[self.process.daemon.pid()], move || pids.try_iter().collect());
        let begun = Instant::now();
        let mut target = self.machine.start(to, 1)?;
        report_pid.send(target.daemon.pid())?;
        self.machine.add_credentials(&mut target, "server")?;
        let file = json!({
            "driver": "file", "node-name": "copy", "filename": copy, "discard": "unmap",
            "cache": {"direct": true}, "aio": "native",
        });
        let server =
            json!({"addr": {"type": "inet", "data": {"host": host, "port": port}}, "tls-creds": "server"});
        let export = json!({"type": "nbd", "id": "copy", "node-name": "copy", "writable": true});
        target.qmp.execute("blockdev-add", file)?;
        target.qmp.execute("nbd-server-start", server)?;
        target.qmp.execute("block-export-add", export)?;
        let client = json!({
            "driver": "nbd", "node-name": "copy", "export": "copy", "discard": "unmap",
            "server": {"type": "inet", "host": host, "port": port},
            "tls-creds": "client", "tls-hostname": host_dns(&host_name(to)),
        });
        let job = json!({
            "job-id": "move", "device": "disk", "target": "copy", "sync": "full", "copy-mode": "write-blocking",
            "auto-dismiss": false,
        });
        let qmp = &mut self.process.qmp;
        qmp.execute("blockdev-add", client)?;
        if self.machine.launcher.peer.version < MIRRORS_BUSY_DISKS {
            // A stopped guest's disk belongs to the main thread, which sets the job up before it answers.
            qmp.execute("stop", json!({}))?;
            qmp.execute("blockdev-mirror", job)?;
            qmp.execute("cont", json!({}))?;
        } else {
            qmp.execute("blockdev-mirror", job)?;
        }
        while qmp.await_event("BLOCK_JOB_READY", PROGRESS_INTERVAL)?.is_none() {
            interrupt::check()?;
            let job = &qmp.execute("query-jobs", json!({}))?[0];
            let is_failed = job["status"] == "concluded" || begun.elapsed() > MOVE_TIMEOUT;
            ensure!(
                !is_failed,
                "QEMU's mirror is not ready after {:?}: {job}",
                begun.elapsed()
            );
        }
        // Cancelling a mirror that is ready completes the copy, and leaves the guest on the source.
        qmp.execute("block-job-cancel", json!({"device": "move"}))?;
        let ended = qmp.await_event("BLOCK_JOB_COMPLETED", MOVE_TIMEOUT)?;
        let job = &qmp.execute("query-jobs", json!({}))?[0];
        match ended {
            Some(ended) if job["error"].is_null() => Ok((ended - begun, meter.stop()?)),
            _ => bail!("QEMU's mirror did not complete: {job}"),
        }
    }
}
