//! Records logs of a released controller, with the state that it derived from them: see
//! `controller/state/tests/logs/README.md`. Users and hosts are scripted; a release may refuse any of their requests.

mod scenarios;

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use drover_pki::IdentityKind;
use drover_proto::v1;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::log_entry::Payload;
use drover_storage::{LogStore, RocksStore};
use prost::Message;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::support::Files;
use crate::support::callers::{channel_to, credentials_by};
use crate::support::scripted_host::{Host, ROUND};

const LEASE_MS: u64 = 1_500;

/// A single-controller cluster that runs the released binary.
struct Release {
    files: Files,
    controller: Child,
    user: ControllerClient<Channel>,
    hosts: Vec<Host>,
    requests: u32,
}

impl Release {
    async fn start(program: &Path) -> Self {
        let timing = json!({
            "raft": {"snapshot_every": 1, "entries_kept": 1_000_000},
            "settings": {"lease_ms": LEASE_MS, "drift_margin_ms": 100, "heartbeat_ms": 100},
        });
        let (files, listeners) = Files::new(1, &timing).await;
        drop(listeners);
        let path = files.config_file(0);
        let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        config.as_object_mut().unwrap().remove("api_listen");
        std::fs::write(&path, config.to_string()).unwrap();
        let mut command = Command::new(program);
        command.arg("--config").arg(&path).env("DROVER_LOG", "warn");
        let admin = credentials_by(&files, IdentityKind::User, "admin");
        let mut release = Self {
            controller: command.spawn().unwrap(),
            user: ControllerClient::new(channel_to(&files, 0, &admin)),
            hosts: (1..=4).map(|number| Host::new(&files, number)).collect(),
            requests: 0,
            files,
        };
        let formed = async {
            while release
                .user
                .list_hosts(v1::ListHostsRequest::default())
                .await
                .is_err()
            {
                tokio::time::sleep(ROUND).await;
            }
        };
        crate::support::soon("the cluster is formed", formed).await;
        release
    }

    /// Runs the scripted hosts for at least `ms` milliseconds.
    async fn run(&mut self, ms: u64) {
        for _ in 0..u128::from(ms).div_ceil(ROUND.as_millis()) {
            for host in &mut self.hosts {
                host.work().await;
            }
            tokio::time::sleep(ROUND).await;
        }
    }

    /// Writes the controller's newest snapshot, and the commands that led to it.
    fn save(mut self, to: &Path) {
        self.controller.kill().unwrap();
        self.controller.wait().unwrap();
        let store = RocksStore::open(&self.files.home(0).join("data/raft")).unwrap();
        assert_eq!(store.purged().unwrap(), None);
        let snapshot = store.snapshot().unwrap().unwrap();
        let last = v1::SnapshotMeta::decode(snapshot.meta.as_slice()).unwrap().last;
        let mut log = Vec::new();
        for command in commands_in(&store, last.unwrap().index + 1) {
            prost::encode_length_delimiter(command.len(), &mut log).unwrap();
            log.extend(command);
        }
        std::fs::write(to.with_extension("log"), log).unwrap();
        std::fs::write(to.with_extension("state"), snapshot.data).unwrap();
    }
}

/// The encoded commands in a controller's log, before the index `end`.
pub fn commands_in(store: &RocksStore, end: u64) -> impl Iterator<Item = Vec<u8>> {
    let entries = store.read(0..end, usize::MAX).unwrap().into_iter();
    entries.filter_map(
        |entry| match v1::LogEntry::decode(entry.bytes.as_slice()).unwrap().payload {
            Some(Payload::Command(command)) => Some(command),
            _ => None,
        },
    )
}

impl Drop for Release {
    fn drop(&mut self) {
        let _ = self.controller.kill();
        let _ = self.controller.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "records the logs of a release"]
async fn record_a_release() {
    let variable = |name| PathBuf::from(std::env::var_os(name).unwrap_or_else(|| panic!("set {name}")));
    let (program, to) = (variable("DROVER_RECORD_PROGRAM"), variable("DROVER_RECORD_TO"));
    std::fs::create_dir_all(&to).unwrap();

    let mut release = Release::start(&program).await;
    scenarios::daily_work(&mut release).await;
    release.save(&to.join("daily-work"));

    let mut release = Release::start(&program).await;
    scenarios::lost_hosts(&mut release).await;
    release.save(&to.join("lost-hosts"));

    let mut release = Release::start(&program).await;
    scenarios::operations(&mut release).await;
    release.save(&to.join("operations"));

    let mut release = Release::start(&program).await;
    scenarios::level_4::commands(&mut release).await;
    release.save(&to.join("level-4"));

    let mut lost = Release::start(&program).await;
    if let Some(backup) = scenarios::outdated_backup(&mut lost).await {
        let mut release = Release::start(&program).await;
        for (host, before) in release.hosts.iter_mut().zip(&lost.hosts) {
            host.desired = before.desired.clone();
        }
        scenarios::restore(&mut release, backup).await;
        release.save(&to.join("restored"));
    }
}
