//! BMC fencing: a lost host is powered off before VMs without storage fencing fail over. Uses OpenStack's Redfish emulator, sushy-tools.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::callers::{agent, beat, create, desired, fault, host_spec, report, user};
use crate::support::{Cluster, soon, until, usual};
use axum::{Json, Router};
use drover_capabilities::{Capability, require};
use drover_controller::bmc::{Bmc as _, Power, Redfish};
use drover_pki::{IdentityKind, IssuedCert};
use drover_proto::Code;
use drover_proto::v1::{self, VmState};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const SUSHY: &str = "sushy-tools==2.2.0";

/// Installs the emulator, once per target folder. Returns the folder of its programs.
fn emulator() -> PathBuf {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sushy-2.2.0");
    let run = |program: &Path, words: &[&str]| {
        let done = Command::new(program).args(words).output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "cannot install {SUSHY}: {said}");
    };
    if !home.join("installed").exists() {
        run(
            Path::new("python3"),
            &["-m", "venv", "--clear", &home.to_string_lossy()],
        );
        run(&home.join("bin/pip"), &["install", "--quiet", SUSHY]);
        std::fs::write(home.join("installed"), "").unwrap();
    }
    home.join("bin")
}

struct Bmc {
    url: String,
    shown: IssuedCert,
    _process: Child,
}

/// Starts an emulated BMC of one powered-on machine, with user root and password calvin.
async fn start(programs: &Path, folder: &Path, shown: IssuedCert) -> Bmc {
    let hash = "import bcrypt; print('root:' + bcrypt.hashpw(b'calvin', bcrypt.gensalt(4)).decode())";
    let login = Command::new(programs.join("python"))
        .args(["-c", hash])
        .output()
        .unwrap();
    std::fs::write(folder.join("login"), login.stdout).unwrap();
    std::fs::write(folder.join("cert.pem"), &shown.cert_pem).unwrap();
    std::fs::write(folder.join("key.pem"), &shown.key_pem).unwrap();
    let port = drover_capabilities::reserved_addr().port();
    let at = folder.display();
    let config = format!(
        "SUSHY_EMULATOR_FAKE_DRIVER = True\nSUSHY_EMULATOR_LISTEN_IP = '127.0.0.1'\nSUSHY_EMULATOR_LISTEN_PORT = {port}\n\
         SUSHY_EMULATOR_AUTH_FILE = '{at}/login'\nSUSHY_EMULATOR_STATE_DIR = '{at}'\n\
         SUSHY_EMULATOR_SSL_CERT = '{at}/cert.pem'\nSUSHY_EMULATOR_SSL_KEY = '{at}/key.pem'\n\
         SUSHY_EMULATOR_FAKE_SYSTEMS = [{{'uuid': '27946b59-9e44-4fa7-8e91-f3527a1ef094', 'name': 'host1', 'power_state': 'On', 'nics': []}}]\n"
    );
    std::fs::write(folder.join("sushy.conf"), config).unwrap();
    let process = tokio::process::Command::new(programs.join("sushy-emulator"))
        .arg("--config")
        .arg(folder.join("sushy.conf"))
        .stderr(std::fs::File::create(folder.join("sushy.log")).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    until("the BMC listens", || {
        std::net::TcpStream::connect(("127.0.0.1", port)).ok()
    })
    .await;
    Bmc {
        url: format!("https://127.0.0.1:{port}"),
        shown,
        _process: process,
    }
}

/// `host` registers with the pool `default`.
async fn join(cluster: &Cluster, host: &str) {
    let spec = v1::HostSpec {
        installation: format!("{host}-1"),
        pools: vec!["default".into()],
        ..host_spec(host, "127.0.0.1:1")
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..v1::RegisterHostRequest::default()
    };
    agent(cluster, 0, host).register_host(request).await.unwrap();
}

/// Runs a highly available VM with a folder disk on host1. The loss of that host needs a prompt power cut.
async fn run_writer(cluster: &Cluster) {
    let mut admin = user(cluster, 0);
    until("all is in use", || {
        (cluster.node(0).read(drover_state::State::feature_level) > 0).then_some(())
    })
    .await;
    join(cluster, "host1").await;
    // A pool that two hosts have is shared, so the VM gets a lease.
    join(cluster, "host2").await;
    let volume = Some(v1::Volume {
        name: "data".into(),
        size_bytes: 1 << 20,
        ..Default::default()
    });
    admin
        .create_volume(v1::CreateVolumeRequest {
            volume,
            ..Default::default()
        })
        .await
        .unwrap();
    let mut vm = create("writer");
    let spec = vm.spec.as_mut().unwrap();
    spec.set_restart(v1::RestartPolicy::OnFailure);
    spec.disks.push(v1::VmDisk {
        volume: "data".into(),
        ..Default::default()
    });
    admin.create_vm(vm).await.unwrap();
    let mut host1 = agent(cluster, 0, "host1");
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    assert!(report(&mut host1, "host1", "writer", 1, VmState::Running).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_host_is_powered_off_before_a_vm_with_a_folder_disk_fails_over() {
    if !require(&[Capability::Python]) {
        return;
    }
    let programs = emulator();
    let cluster = Cluster::start(1, &usual()).await;
    cluster.leader().await;
    let folder = tempfile::tempdir().unwrap();
    let bmc = start(
        &programs,
        folder.path(),
        cluster.files.ca.issue(IdentityKind::Controller, "bmc").unwrap(),
    )
    .await;
    let mut admin = user(&cluster, 0);
    run_writer(&cluster).await;
    let (mut host1, mut host2) = (agent(&cluster, 0, "host1"), agent(&cluster, 0, "host2"));

    let right = v1::SetHostBmcRequest {
        name: "host1".into(),
        url: bmc.url.clone(),
        user: "root".into(),
        password: "calvin".into(),
        certificate: bmc.shown.cert_pem.clone(),
        ..Default::default()
    };
    let wrong_password = v1::SetHostBmcRequest {
        password: "hobbes".into(),
        ..right.clone()
    };
    beat(&mut host1, "host1").await;
    let refused = fault(admin.set_host_bmc(wrong_password).await);
    assert_eq!(refused.code, Code::BmcFailed);
    assert!(
        refused.message.contains("rejected the user or password"),
        "{refused}"
    );
    let anothers = v1::SetHostBmcRequest {
        certificate: cluster
            .files
            .ca
            .issue(IdentityKind::Controller, "bmc")
            .unwrap()
            .cert_pem,
        ..right.clone()
    };
    beat(&mut host1, "host1").await;
    assert_eq!(fault(admin.set_host_bmc(anothers).await).code, Code::BmcFailed);
    beat(&mut host1, "host1").await;
    let host = admin.set_host_bmc(right).await.unwrap().into_inner();
    assert!(
        !format!("{host:?}").contains("calvin"),
        "a password is shown: {host:?}"
    );

    // From here on only host2 sends heartbeats.
    join(&cluster, "host2").await;
    soon("the VM starts on host2", async {
        loop {
            beat(&mut host2, "host2").await;
            let vm = cluster.node(0).read(|state| state.vm("writer").cloned()).unwrap();
            if drover_state::host_of(&vm) == "host2" {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    let events = admin
        .list_events(v1::ListEventsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .events;
    let at = |kind: &str| events.iter().position(|event| event.kind == kind);
    assert!(
        at("host.switching_off") < at("host.confirmed_off") && at("host.switching_off").is_some(),
        "{events:?}"
    );
    assert!(at("host.confirmed_off") < at("vm.failover"), "{events:?}");
    // After the failover the host is powered on again, so that it can rejoin.
    let redfish = Redfish::new(&bmc.url, "root", "calvin", &bmc.shown.cert_pem).unwrap();
    soon("it is on again", async {
        while redfish.power().await.unwrap() == Power::Off {
            sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_that_registers_during_a_slow_reading_is_not_switched_off() {
    let cluster = Cluster::start(1, &usual()).await;
    cluster.leader().await;
    run_writer(&cluster).await;
    let (is_asked, may_answer) = (watch::Sender::new(false), watch::Sender::new(false));
    let (node, asked, answers) = (cluster.node(0).clone(), is_asked.clone(), may_answer.subscribe());
    let system = move || {
        let is_down = node.read(|state| !state.host_is_up("host1"));
        let (asked, mut answers) = (asked.clone(), answers.clone());
        async move {
            if is_down {
                asked.send_replace(true);
                let _ = answers.wait_for(|may| *may).await;
            }
            Json(json!({"PowerState": "On", "Actions": {"#ComputerSystem.Reset": {"target": "/reset"}}}))
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bmc = v1::SetHostBmcRequest {
        name: "host1".into(),
        url: format!("http://{}/redfish/v1/Systems/1", listener.local_addr().unwrap()),
        ..Default::default()
    };
    let router: Router = Router::new().fallback(system);
    tokio::spawn(axum::serve(listener, router).into_future());
    let (mut host1, mut host2) = (agent(&cluster, 0, "host1"), agent(&cluster, 0, "host2"));
    beat(&mut host1, "host1").await;
    user(&cluster, 0).set_host_bmc(bmc).await.unwrap();
    soon("the BMC of the lost host is asked", async {
        while !*is_asked.borrow() {
            beat(&mut host2, "host2").await;
            sleep(Duration::from_millis(100)).await;
        }
    })
    .await;

    join(&cluster, "host1").await;
    may_answer.send_replace(true);
    let is_ordered = |state: &drover_state::State| state.host("host1").unwrap().bmc.as_ref().unwrap().ordered;
    let order = until("the order", || cluster.node(0).read(is_ordered).then_some(()));
    assert!(timeout(Duration::from_secs(1), order).await.is_err());
    beat(&mut host1, "host1").await;
    assert!(cluster.node(0).read(|state| state.host_is_up("host1")));
}
