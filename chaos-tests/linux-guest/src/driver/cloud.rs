//! A whole cloud image: it boots what its own boot loader's menu has, and its cloud-init does as the cluster's seed disk tells.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use drover_linux_guest::report::{CloudFacts, Report};
use drover_node_agent::vmm::seed::{self, SEED_FILE, SEED_SERIAL, SEED_SLOT};
use drover_pki::ClusterCa;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CloudInit, CloudSeed, Command, CreateNetwork, CreateVm, CreateVolume, HostCapacity, HostSpec, Network,
    PlaceVm, VmDisk, VmNic, VmSpec, Volume,
};
use drover_state::{State, apply, desired, into_result};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::hosts::{self, Host};
use crate::shell::Shell;
use crate::vmm::Vmm;
use crate::{CLUSTER, folder, net, say};

/// The disk of the emulated host that is the image.
const DISK: &str = "/dev/vda";
const MEMORY_MIB: u64 = 512;
/// The longest that a boot may take, cloud-init included.
const BOOT_TIMEOUT: Duration = Duration::from_secs(1500);
/// The longest that its kernel may take to say its first word.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(120);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(3);
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDrover+drover+drover+drover+drover+dr+dr user";

/// The guest's own commands: the last thing that cloud-init does. It says what became of it over its network.
fn user_data() -> String {
    let (host, port) = (net::HOST, net::PORT);
    format!(
        "#cloud-config
write_files:
- path: /etc/told
  content: by cloud-init
locale: false
ssh_genkeytypes: [ed25519]
runcmd:
- [bash, -c, \"(hostname; cat /etc/told; echo; uname -r; cat /proc/cmdline; findmnt -no SOURCE,FSTYPE /; cat /home/debian/.ssh/authorized_keys) >/dev/tcp/{host}/{port}\"]
"
    )
}

/// The seed disk's files for a VM with this user data, and its NIC's MAC.
fn seed_files() -> Result<(CloudSeed, String)> {
    let (vm, host) = ("web", "host1");
    let capacity = HostCapacity {
        cpus: 1,
        memory_mib: MEMORY_MIB,
    };
    let network = Network {
        name: "lan".to_owned(),
        subnet: net::SUBNET.to_owned(),
        ..Network::default()
    };
    let spec = VmSpec {
        name: vm.to_owned(),
        vcpus: 1,
        memory_mib: MEMORY_MIB,
        disks: vec![VmDisk {
            volume: "root".to_owned(),
            ..VmDisk::default()
        }],
        nics: vec![VmNic {
            network: network.name.clone(),
            ..VmNic::default()
        }],
        cloud_init: Some(CloudInit {
            user_data: user_data().into_bytes(),
            ssh_keys: vec![KEY.to_owned()],
            ..CloudInit::default()
        }),
        ..VmSpec::default()
    };
    let commands = [
        Kind::RegisterHost(HostSpec {
            name: host.to_owned(),
            agent_addr: "127.0.0.1:1".to_owned(),
            migration_ip: "127.0.0.1".to_owned(),
            capacity: Some(capacity),
            pools: vec!["default".to_owned()],
            networks: vec![network.name.clone()],
            supports_cloud_init: true,
            supports_content_ids: true,
            supports_disk_boot: true,
            snapshots: true,
            ..HostSpec::default()
        }),
        Kind::CreateNetwork(CreateNetwork {
            network: Some(network),
        }),
        Kind::CreateVolume(CreateVolume {
            volume: Some(Volume {
                name: "root".to_owned(),
                size_bytes: 1 << 30,
                ..Volume::default()
            }),
        }),
        Kind::CreateVm(CreateVm {
            spec: Some(spec),
            start: true,
        }),
        Kind::PlaceVm(PlaceVm {
            vm: vm.to_owned(),
            host: host.to_owned(),
            ..PlaceVm::default()
        }),
    ];
    let mut state = State::default();
    for (now_ms, kind) in (1..).zip(commands) {
        let command = Command {
            now_ms,
            kind: Some(kind),
            ..Command::default()
        };
        into_result(apply(&mut state, &command).0).context("a command of the cluster's")?;
    }
    let run = desired(&state, host).vms.into_iter().next().context("a run")?;
    let nic = run.spec.and_then(|spec| spec.nics.into_iter().next());
    Ok((run.seed.context("a seed disk")?, nic.context("a NIC")?.mac))
}

/// The configuration of a run, as the agent writes it for a VM without a kernel.
fn config(host: &Host, epoch: u64, mac: &str) -> serde_json::Value {
    let seed = json!({ "path": SEED_FILE, "read_only": true, "serial": SEED_SERIAL, "slot": SEED_SLOT });
    json!({
        "cluster_id": CLUSTER, "host": host.name, "vm": "web", "epoch": epoch, "vcpus": 1, "memory_mib": MEMORY_MIB,
        "kernel": null, "initrd": null, "cmdline": "", "cpu_profile": "host", "socket": "vmm.sock", "tls": host.tls, "incoming": null,
        "rng": true, "disks": [{ "path": DISK, "serial": "root" }, seed], "nics": [{ "tap": net::TAPS[0], "mac": mac }],
    })
}

/// Boots the image, receives its report, kills its VMM, and boots it again.
pub async fn drive() -> Result<()> {
    let ca = ClusterCa::create(CLUSTER)?;
    let hosts = hosts::begin(&ca)?;
    net::set_up(&hosts).await.context("making the network")?;
    let [host, _] = hosts;
    let (files, mac) = seed_files()?;
    let listener = TcpListener::bind((net::HOST, net::PORT))
        .await
        .context("listening")?;
    let began = Instant::now();
    let mut vmm = start(&host, 1, &files, &mac).await?;
    let mut console = Shell::new(&vmm);
    console.read_past("Linux version", KERNEL_TIMEOUT).await?;
    let Ok(lines) = timeout(BOOT_TIMEOUT, receive_lines(&listener)).await else {
        // Shows what the guest has come to.
        let seen = console.read_past("the guest's call", FINAL_READ_TIMEOUT).await;
        bail!("{:?}", seen);
    };
    let boot_ms = began.elapsed().as_millis().try_into()?;
    let [address, hostname, written, release, cmdline, root, keys] = <[String; 7]>::try_from(lines?)
        .map_err(|lines| anyhow!("the guest says {lines:?}, not seven lines"))?;
    say(&Report::Cloud {
        boot_ms,
        facts: CloudFacts {
            address,
            hostname,
            written,
            release,
            cmdline,
            root,
            keys,
            ssh: greeting().await.context("the guest's SSH server")?,
        },
    });
    vmm.stop_renewing();
    vmm.kill().await?;
    let vmm = start(&host, 2, &files, &mac).await?;
    // Its kernel finds what that VMM's end has left of its root, as the search for the kernel did before.
    let mut console = Shell::new(&vmm);
    console.read_past("recovery complete", BOOT_TIMEOUT).await?;
    say(&Report::BootedAgain);
    vmm.kill().await
}

async fn start(host: &Host, epoch: u64, files: &CloudSeed, mac: &str) -> Result<Vmm> {
    let folder = folder(&format!("cloud-{epoch}"))?;
    seed::write(&folder, files).context("writing a seed disk")?;
    let mut vmm = Vmm::start(host, &folder, &config(host, epoch, mac)).await?;
    vmm.renew(epoch);
    Ok(vmm)
}

/// The address from which the guest connects, and the lines that it sends.
async fn receive_lines(listener: &TcpListener) -> Result<Vec<String>> {
    let (stream, peer) = listener.accept().await.context("waiting for the guest to call")?;
    let mut reader = BufReader::new(stream).lines();
    let mut lines = vec![peer.ip().to_string()];
    while let Some(line) = timeout(ANSWER_TIMEOUT, reader.next_line()).await?? {
        lines.push(line);
    }
    Ok(lines)
}

/// The first word of the guest's SSH server (RFC 4253, 4.2).
async fn greeting() -> Result<String> {
    let mut stream = timeout(ANSWER_TIMEOUT, TcpStream::connect((net::GUEST, 22))).await??;
    let mut word = [0; 8];
    timeout(ANSWER_TIMEOUT, stream.read_exact(&mut word)).await??;
    Ok(String::from_utf8_lossy(&word).into_owned())
}
