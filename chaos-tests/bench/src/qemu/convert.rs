//! QEMU's way of copying an unused disk to another host: `qemu-img convert` to `qemu-nbd`, over TLS.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::{host_ip, host_name};
use drover_chaos_cluster::process::Daemon;
use drover_pki::host_dns;

use super::{FIRST_PORT, TLS_PRIORITY, write_certificates};
use crate::{HOSTS, MOVE_TIMEOUT, POLL_INTERVAL, interrupt};

/// Whether both programs are installed. Prints their versions, or why the row is skipped.
pub fn is_installed() -> bool {
    ["qemu-img", "qemu-nbd"].into_iter().all(|program| {
        let output = Command::new(program).arg("--version").output();
        match &output {
            Ok(output) => {
                let text = String::from_utf8_lossy(&output.stdout);
                eprintln!("{}", text.lines().next().unwrap_or_default());
            }
            Err(error) => println!("SKIPPED: {program}: {error}; install the package qemu-utils"),
        }
        output.is_ok()
    })
}

/// Copies `source` on the first host into `copy` on the second, which has its size and no data. The time runs from the start of
/// `qemu-img` until the copy is durable; the server is ready before, like an agent.
pub fn copy(cluster: &Cluster, source: &Path, copy: &Path) -> Result<Duration> {
    let [from, to] = HOSTS;
    let folder = tempfile::tempdir_in(cluster.scratch())?;
    let (log, pid_file) = (folder.path().join("log"), folder.path().join("pid"));
    let errors = File::options().create(true).append(true).open(&log)?;
    // `line` is split at blanks. The options of the credentials are those of migrations.
    let command = |program: &str, line: &str, host: usize, endpoint: &str| -> Result<Command> {
        let dir = folder.path().join(endpoint);
        write_certificates(cluster, host, &dir)?;
        let credentials = format!(
            "tls-creds-x509,id=tls,endpoint={endpoint},dir={},sanity-check=off,verify-peer=on,priority={TLS_PRIORITY}",
            dir.display()
        );
        let mut command = Command::new(program);
        command.args(line.split(' ')).arg("--object").arg(credentials);
        command.stdin(Stdio::null()).stderr(errors.try_clone()?);
        Ok(command)
    };
    let (ip, name) = (host_ip(to), host_dns(&host_name(to)));
    let line = format!(
        "--tls-creds tls --format raw --cache writeback --discard unmap --bind {ip} --port {FIRST_PORT}"
    );
    let mut server = command("qemu-nbd", &line, to, "server")?;
    server.arg("--pid-file").arg(&pid_file).arg(copy);
    // `-W` allows writes out of order. Without `-t`, the copy would not be flushed.
    let line = "convert -f raw -t writeback -n --target-is-zero -W --target-image-opts";
    let mut client = command("qemu-img", line, from, "client")?;
    client.arg(source).arg(format!(
        "driver=nbd,server.type=inet,server.host={ip},server.port={FIRST_PORT},tls-creds=tls,tls-hostname={name}"
    ));
    let said = || fs::read_to_string(&log).unwrap_or_default();

    let mut server = cluster.start_at_host(to, server)?;
    let ended = await_end(&mut server, || pid_file.exists())?;
    ensure!(ended.is_none(), "qemu-nbd has ended: {}", said());
    let begun = Instant::now();
    let mut client = cluster.start_at_host(from, client)?;
    let ended = await_end(&mut client, || false)?.unwrap_or_default();
    ensure!(ended == "exit status: 0", "qemu-img: {ended}: {}", said());
    File::open(copy)?.sync_all()?;
    Ok(begun.elapsed())
}

/// Waits for the end of `process` and returns its status, or `None` as soon as it `is_ready`.
fn await_end(process: &mut Daemon, is_ready: impl Fn() -> bool) -> Result<Option<String>> {
    let begun = Instant::now();
    loop {
        let ended = process.ended();
        if ended.is_some() || is_ready() {
            return Ok(ended);
        }
        interrupt::check()?;
        ensure!(
            begun.elapsed() < MOVE_TIMEOUT,
            "QEMU's copy takes more than {MOVE_TIMEOUT:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}
