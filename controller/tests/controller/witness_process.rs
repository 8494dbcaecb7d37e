//! Tests the witness process that the controller binary starts.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use drover_capabilities::reserved_addr;
use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::ApiError;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::raft_client::RaftClient;
use drover_proto::v1::{ExchangeLinksRequest, QuerySilenceRequest, RevokeCertificatesRequest, WitnessRef};
use drover_witness::WitnessLinks;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::callers::{channel_to, credentials_by};
use crate::support::{CLUSTER, Files, PATIENCE, name, patient, soon};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    soon(what, async {
        loop {
            match look().await {
                Some(found) => return found,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    })
    .await
}

/// A cluster of one controller with a witness port.
struct Machine {
    files: Files,
    witness_addr: SocketAddr,
    controller: Option<Child>,
}

impl Machine {
    async fn new() -> Self {
        let (files, _) = Files::new(1, &patient()).await;
        let machine = Self {
            files,
            witness_addr: reserved_addr(),
            controller: None,
        };
        machine.configure("witness_port", json!(machine.witness_addr.port()));
        machine
    }

    /// Also returns the witness process.
    async fn running() -> (Self, Pid) {
        let mut machine = Self::new().await;
        machine.restart();
        let witness = machine.await_witness(None).await;
        (machine, witness)
    }

    fn configure(&self, key: &str, value: Value) {
        let file = self.files.config_file(0);
        let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        config[key] = value;
        fs::write(file, config.to_string()).unwrap();
    }

    fn restart(&mut self) {
        self.kill_controller();
        let log = fs::File::create(self.files.home(0).join("log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command.arg("--config").arg(self.files.config_file(0));
        self.controller = Some(command.env("DROVER_LOG", "info").stderr(log).spawn().unwrap());
    }

    fn kill_controller(&mut self) {
        if let Some(mut controller) = self.controller.take() {
            controller.kill().unwrap();
            controller.wait().unwrap();
        }
    }

    fn witness(&self) -> Option<Pid> {
        let home = self.files.home(0);
        fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let read = |file: &str| fs::read_to_string(entry.path().join(file)).ok();
            let is_ours = read("comm")? == "drover-witness\n" && read("cmdline")?.contains(home.to_str()?);
            is_ours.then_some(Pid::from_raw(pid))
        })
    }

    fn own_credentials(&self) -> Arc<Credentials> {
        Arc::new(Credentials::load(&self.files.config(0).tls, CLUSTER).unwrap())
    }

    async fn query(&self, caller: Arc<Credentials>) -> Result<(), ApiError> {
        let witness = WitnessRef {
            name: name(0),
            is_controller: true,
            addrs: vec![self.witness_addr.to_string()],
        };
        let (links, query) = (WitnessLinks::new(caller), QuerySilenceRequest::default());
        links.query(&witness, &query, PATIENCE).await.map(drop)
    }

    /// Waits until a witness process other than `old` answers a query with its own controller's certificate.
    async fn await_witness(&self, old: Option<Pid>) -> Pid {
        eventually("a witness answers", async || {
            let pid = self.witness().filter(|pid| Some(*pid) != old)?;
            self.query(self.own_credentials()).await.ok().map(|()| pid)
        })
        .await
    }

    async fn await_no_witness(&self) {
        eventually("the witness exits", async || {
            self.witness().is_none().then_some(())
        })
        .await;
    }

    async fn await_log(&self, text: &str) {
        let log = self.files.home(0).join("log");
        eventually(text, async || fs::read_to_string(&log).unwrap().find(text)).await;
    }

    /// The witness addresses in the next link report that the controller gives.
    async fn reported(&self) -> Vec<String> {
        let mut raft = RaftClient::new(channel_to(&self.files, 0, &self.own_credentials()));
        let ask = async || {
            // A call must name the Raft group, and the refusal of one that does not has the group's id.
            let refusal = raft.exchange_links(ExchangeLinksRequest::default()).await.err()?;
            let group = refusal.metadata().get("drover-formation")?.to_str().unwrap();
            let mut request = tonic::Request::new(ExchangeLinksRequest::default());
            let target = format!("1/{group}").parse().unwrap();
            request.metadata_mut().insert("drover-member", target);
            raft.exchange_links(request).await.ok()
        };
        eventually("a link report", ask).await.into_inner().witness_addrs
    }

    async fn await_report(&self, addrs: &[String]) {
        eventually("the report changes", async || {
            (self.reported().await == addrs).then_some(())
        })
        .await;
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill_controller();
        if let Some(witness) = self.witness() {
            let _ = kill(witness, Signal::SIGKILL);
        }
    }
}

#[tokio::test]
async fn witness_outlives_its_controller_and_data_dir_but_not_the_configuration_folder() {
    let (mut machine, witness) = Machine::running().await;
    let data_dir = machine.files.config(0).data_dir;
    for file in fs::read_dir(format!("/proc/{witness}/fd")).unwrap().flatten() {
        let target = fs::read_link(file.path()).unwrap_or_default();
        assert!(!target.starts_with(&data_dir), "{target:?} was inherited");
    }
    machine.kill_controller();
    fs::remove_dir_all(data_dir).unwrap();
    assert_eq!(machine.await_witness(None).await, witness);
    fs::remove_dir_all(machine.files.home(0)).unwrap();
    machine.await_no_witness().await;
}

#[tokio::test]
async fn exited_or_hung_witness_is_replaced_also_after_adoption() {
    let (mut machine, mut witness) = Machine::running().await;
    for is_adopted in [false, true] {
        for signal in [Signal::SIGTERM, Signal::SIGSTOP] {
            if is_adopted {
                machine.restart();
                assert_eq!(machine.reported().await, [machine.witness_addr.to_string()]);
                machine.await_log("the witness process serves").await;
                assert_eq!(machine.witness(), Some(witness));
            }
            kill(witness, signal).unwrap();
            witness = machine.await_witness(Some(witness)).await;
        }
    }
}

#[tokio::test]
async fn witness_follows_changes_of_the_configuration() {
    let (mut machine, witness) = Machine::running().await;
    machine.witness_addr.set_ip([127, 0, 0, 2].into());
    machine.configure("second_ip", json!("127.0.0.2"));
    machine.restart();
    machine.await_witness(Some(witness)).await;
    assert_eq!(machine.reported().await[1], machine.witness_addr.to_string());
    machine.configure("witness_port", json!(0));
    machine.restart();
    machine.await_no_witness().await;
    assert!(machine.reported().await.is_empty());
}

#[tokio::test]
async fn controller_reports_no_witness_while_the_port_is_taken() {
    let mut machine = Machine::new().await;
    let holder = TcpListener::bind(machine.witness_addr).unwrap();
    machine.restart();
    machine.await_log("free the port or change witness_port").await;
    machine.await_report(&[]).await;
    drop(holder);
    machine.await_report(&[machine.witness_addr.to_string()]).await;
    machine.query(machine.own_credentials()).await.unwrap();
}

#[tokio::test]
async fn witness_loads_a_new_certificate_and_ca_without_a_restart() {
    let (mut machine, witness) = Machine::running().await;
    machine.kill_controller();
    let ca = ClusterCa::create(CLUSTER).unwrap();
    ca.issue_to(&machine.files.home(0), IdentityKind::Controller, &name(0))
        .unwrap();
    machine.restart();
    assert_eq!(machine.await_witness(None).await, witness);
}

#[tokio::test]
async fn witness_and_its_successor_refuse_a_revoked_controller() {
    let (machine, witness) = Machine::running().await;
    let revoked = Arc::new(credentials_by(&machine.files, IdentityKind::Controller, "gone"));
    machine.query(revoked.clone()).await.unwrap();
    let admin = credentials_by(&machine.files, IdentityKind::User, "admin");
    let mut admin = ControllerClient::new(channel_to(&machine.files, 0, &admin));
    let request = RevokeCertificatesRequest {
        subject: "controller/gone".to_owned(),
        ..Default::default()
    };
    eventually("the revocation", async || {
        admin.revoke_certificates(request.clone()).await.ok()
    })
    .await;
    let refusal = eventually("a refusal", async || machine.query(revoked.clone()).await.err()).await;
    assert!(refusal.message.contains("revoked"), "{refusal}");
    kill(witness, Signal::SIGKILL).unwrap();
    machine.await_witness(Some(witness)).await;
    assert_eq!(machine.query(revoked).await, Err(refusal));
}
