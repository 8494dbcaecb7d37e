//! Tests a VM's screen and keyboard during migrations, reboots, leader changes and loss of access.

use drover_proto::Code;
use drover_proto::v1::{self, MigrationPhase, Role, VmState};
use drover_state::State;
use drover_state::levels::FIRMWARE;
use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::tungstenite::Message;

use super::changes::member_of_web;
use super::display::{Devices, Display, HEIGHT, WIDTH};
use super::files::download;
use super::guest::{Guest, serve};
use super::keep_up;
use super::socket::{Socket, closed, open, upgrading};
use crate::support::callers::{agent, desired, fault, host_spec, report, user};
use crate::support::http::Http;
use crate::support::{Cluster, patient, soon, until};

/// Version, security type, `ClientInit`, and `SetEncodings` with Raw and DesktopSize.
const HANDSHAKE: &[u8] = b"RFB 003.008\n\x01\x01\x02\0\0\x02\0\0\0\0\xff\xff\xff\x21";
const FULL_REQUEST: [u8; 10] = [3, 0, 0, 0, 0, 0, 4, 0, 3, 0];
const CHANGES_REQUEST: [u8; 10] = [3, 1, 0, 0, 0, 0, 4, 0, 3, 0];
const SHIFT: u16 = 0xffe1;

/// The VM web with a BIOS on host1, a second host, and an administrator at the controller `at`.
struct Rig {
    cluster: Cluster,
    at: usize,
    display: Display,
    admin: Http,
}

impl Rig {
    /// Starts the cluster and the VM. With several controllers, the administrator connects to a follower.
    async fn start(controllers: usize) -> Self {
        let cluster = Cluster::start(controllers, &patient()).await;
        let at = (cluster.leader().await + 1) % controllers;
        let has_level = || (cluster.node(at).read(State::feature_level) >= FIRMWARE).then_some(());
        until("all controllers know firmware", has_level).await;
        let guest = Guest::default();
        for name in ["host1", "host2"] {
            let mut spec = v1::HostSpec {
                device_model: 11,
                firmware: vec!["bios".into()],
                supports_firmware: true,
                ..host_spec(name, &serve(&cluster, name, &guest).await)
            };
            spec.images.push(v1::Image {
                name: "setup.iso".into(),
                kind: "iso".into(),
                blake3: "1".repeat(64),
                ..v1::Image::default()
            });
            keep_up(&cluster, at, name, spec).await;
        }
        let admin = Http::with_role(&cluster, at, Role::Admin).await;
        let new = json!({"name": "web", "memory_mib": 64, "boot": "bios", "cdrom": "setup.iso", "host": "host1", "start": true});
        admin.post("/vms", new).await.done();
        let display = guest.display;
        let rig = Self {
            cluster,
            at,
            display,
            admin,
        };
        rig.boots(1).await;
        rig
    }

    async fn boots(&self, epoch: u64) {
        let mut host1 = agent(&self.cluster, self.at, "host1");
        desired(&mut host1, "host1", |desired| {
            desired.vms.iter().any(|vm| vm.epoch == epoch)
        })
        .await;
        self.change(|devices| devices.epoch = epoch);
        assert!(report(&mut host1, "host1", "web", epoch, VmState::Running).await);
    }

    /// Ends the first run, and begins a second one with another picture.
    async fn reboot(&self) {
        let mut host1 = agent(&self.cluster, self.at, "host1");
        self.admin
            .post("/vms/web/restart", json!({"force": true}))
            .await
            .done();
        assert!(report(&mut host1, "host1", "web", 1, VmState::Stopped).await);
        self.change(|devices| devices.grey = 9);
        self.boots(2).await;
    }

    /// Hands the VM over to host2.
    async fn migrate(&self) {
        self.admin.patch("/vms/web", json!({"host": null})).await.done();
        let migration = self
            .admin
            .post("/migrations", json!({"vm": "web", "to": "host2"}))
            .await
            .done();
        let (host, migration) = ("host2".to_owned(), migration["id"].as_str().unwrap().to_owned());
        let mut host2 = agent(&self.cluster, self.at, &host);
        desired(&mut host2, &host, |desired| !desired.vms.is_empty()).await;
        let listening = v1::ReportMigrationRequest {
            host: host.clone(),
            migration: migration.clone(),
            target_addr: "127.0.0.1:1".into(),
            ..Default::default()
        };
        let phase = host2
            .report_migration(listening)
            .await
            .unwrap()
            .into_inner()
            .phase();
        assert_eq!(phase, MigrationPhase::PreCopy);
        let commit = v1::CommitHandoverRequest {
            host,
            migration,
            vm: "web".into(),
            epoch: 2,
            ..Default::default()
        };
        assert!(
            host2
                .commit_handover(commit)
                .await
                .unwrap()
                .into_inner()
                .committed
        );
        self.change(|devices| (devices.epoch, devices.loses_answers) = (2, false));
    }

    fn change(&self, change: impl FnOnce(&mut Devices)) {
        self.display.0.send_modify(change);
    }

    async fn wait_for(&self, what: &str, holds: impl FnMut(&Devices) -> bool) {
        soon(what, self.display.0.subscribe().wait_for(holds))
            .await
            .unwrap();
    }

    /// Waits for as many input events as `expected` has, then asserts that they match.
    async fn assert_input(&self, expected: &str) {
        let count = expected.split(' ').count();
        self.wait_for(expected, |devices| devices.input.len() >= count)
            .await;
        assert_eq!(self.display.0.borrow().input.join(" "), expected);
    }
}

/// A VNC client connected over a WebSocket.
struct Viewer {
    socket: Socket,
    received: Vec<u8>,
}

impl Viewer {
    /// Connects a viewer without requesting a screen update.
    async fn connect(program: &Http) -> Self {
        let socket = open(program, "/vms/web/screen").await.unwrap();
        let received = Vec::new();
        let mut viewer = Self { socket, received };
        viewer.send(HANDSHAKE).await;
        let greeting = viewer.take(12 + 2 + 4 + 24 + 3).await;
        assert!(greeting.starts_with(b"RFB 003.008\n") && greeting.ends_with(b"web"));
        viewer
    }

    /// Connects a viewer and reads the first full screen update.
    async fn open(program: &Http) -> Self {
        let mut viewer = Self::connect(program).await;
        assert_eq!(viewer.changes().await, [(WIDTH, HEIGHT, None)]);
        assert_eq!(viewer.changes().await.len(), 2);
        viewer
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.socket
            .send(Message::Binary(bytes.to_vec().into()))
            .await
            .unwrap();
    }

    async fn key(&mut self, keysym: u16, down: bool) {
        self.send(&key_event(keysym, down)).await;
    }

    async fn take(&mut self, count: usize) -> Vec<u8> {
        while self.received.len() < count {
            match soon("bytes of the screen", self.socket.next())
                .await
                .unwrap()
                .unwrap()
            {
                Message::Binary(data) => self.received.extend_from_slice(&data),
                other => assert!(other.is_ping(), "{other:?}"),
            }
        }
        self.received.drain(..count).collect()
    }

    async fn changes(&mut self) -> Vec<(usize, usize, Option<u8>)> {
        self.send(&CHANGES_REQUEST).await;
        self.update().await
    }

    /// Width, height and first byte of each rectangle of the next update. A resize has no pixel data.
    async fn update(&mut self) -> Vec<(usize, usize, Option<u8>)> {
        let mut rectangles = Vec::new();
        for _ in 0..self.take(4).await[3] {
            let head = self.take(12).await;
            let [width, height] = [4, 6].map(|at| usize::from(u16::from_be_bytes([head[at], head[at + 1]])));
            let bytes = if head[8..] == [0; 4] {
                width * height * 4
            } else {
                0
            };
            rectangles.push((width, height, self.take(bytes).await.first().copied()));
        }
        rectangles
    }
}

fn key_event(keysym: u16, down: bool) -> Vec<u8> {
    [[4, down.into()], [0; 2], [0; 2], keysym.to_be_bytes()].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn session_survives_migration_and_leader_loss_with_each_key_sent_once() {
    let mut rig = Rig::start(3).await;
    let mut viewer = Viewer::open(&rig.admin).await;
    // This update request stays pending, and must not block input.
    viewer.send(&CHANGES_REQUEST).await;
    rig.change(|devices| devices.loses_answers = true);
    viewer.key(b'a'.into(), true).await;
    rig.assert_input("+1e").await;
    rig.change(|devices| devices.epoch = 0);
    viewer.key(b'a'.into(), false).await;
    rig.migrate().await;
    rig.assert_input("+1e -1e").await;
    rig.change(|devices| devices.grey = 7);
    assert_eq!(
        viewer.update().await,
        [(64, 64, Some(7))],
        "only the tile that differs"
    );

    let leader = rig.cluster.leader().await;
    // Leadership may have moved to the viewer's controller.
    rig.cluster
        .stop(if leader == rig.at {
            (leader + 1) % 3
        } else {
            leader
        })
        .await;
    rig.change(|devices| devices.grey = 8);
    assert_eq!(viewer.changes().await, [(64, 64, Some(8))]);
    viewer.send(&[5, 1, 3, 255, 0, 127]).await;
    rig.assert_input("+1e -1e 32767,32767,1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reboot_drops_pending_input_and_vm_stop_closes_the_session() {
    let rig = Rig::start(1).await;
    let mut viewer = Viewer::open(&rig.admin).await;
    let mut host1 = agent(&rig.cluster, rig.at, "host1");
    rig.change(|devices| devices.epoch = 0);
    viewer.key(b'a'.into(), true).await;
    rig.wait_for("the key is offered", |devices| devices.writes > 0)
        .await;
    rig.reboot().await;
    rig.assert_input("release").await;
    assert_eq!(viewer.changes().await, [(64, 64, Some(9))]);

    rig.admin.post("/vms/web/stop", json!({})).await.done();
    assert!(report(&mut host1, "host1", "web", 2, VmState::Stopped).await);
    let reason = "web is stopped; start it to use its screen".to_owned();
    assert_eq!(closed(&mut viewer.socket).await, (1000, reason));
    assert_eq!(
        rig.admin.get("/vms/web/screenshot").await.refusal(409).0,
        "vm_state"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn input_after_a_reboot_is_discarded_until_the_viewer_refreshes() {
    let rig = Rig::start(1).await;
    let mut viewer = Viewer::open(&rig.admin).await;
    let mut script = Viewer::connect(&rig.admin).await;
    rig.reboot().await;
    viewer.key(b'a'.into(), true).await;
    assert_eq!(viewer.changes().await, [(64, 64, Some(9))]);
    viewer.key(b'b'.into(), true).await;
    rig.assert_input("+30").await;
    script.key(b'c'.into(), true).await;
    rig.assert_input("+30 +2e").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_ends_when_its_vm_is_deleted() {
    let rig = Rig::start(1).await;
    let mut viewer = Viewer::open(&rig.admin).await;
    rig.admin.delete("/vms/web").await.done();
    report(
        &mut agent(&rig.cluster, rig.at, "host1"),
        "host1",
        "web",
        1,
        VmState::Stopped,
    )
    .await;
    assert!(closed(&mut viewer.socket).await.1.contains("web"));
}

#[tokio::test(flavor = "multi_thread")]
async fn held_keys_are_kept_alive_and_released_on_disconnect() {
    let rig = Rig::start(1).await;
    let mut viewer = Viewer::open(&rig.admin).await;
    viewer.key(SHIFT, true).await;
    rig.wait_for("a keep-alive", |devices| devices.keep_alives > 0)
        .await;
    viewer.key(b'A'.into(), true).await;
    viewer.socket.close(None).await.unwrap();
    rig.assert_input("+2a +1e release").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_viewer_that_does_not_read_delays_neither_others_nor_its_own_input() {
    let rig = Rig::start(1).await;
    let (requests, queue) = mpsc::channel(1);
    let send = async |data: &[u8]| {
        let request = v1::ConnectScreenRequest {
            vm: "web".into(),
            data: data.to_vec(),
            ..Default::default()
        };
        requests.send(request).await.unwrap();
    };
    send(&[]).await;
    let opened = user(&rig.cluster, rig.at)
        .connect_screen(ReceiverStream::new(queue))
        .await;
    let mut unread = opened.unwrap().into_inner();
    // Without DesktopSize an update has 3 MiB, which is more than the client's window.
    send(&[&HANDSHAKE[..14], &FULL_REQUEST].concat()).await;

    let mut viewer = Viewer::open(&rig.admin).await;
    for grey in 1..=5 {
        send(&FULL_REQUEST).await;
        rig.change(|devices| devices.grey = grey);
        assert_eq!(viewer.changes().await, [(64, 64, Some(grey))]);
    }
    send(&key_event(SHIFT, true)).await;
    rig.assert_input("+2a").await;

    send(&[150]).await;
    rig.assert_input("+2a release").await;
    let mut bytes = 0;
    let refusal = loop {
        match soon("the end", unread.message()).await {
            Ok(Some(response)) => bytes += response.data.len(),
            ended => break fault(ended),
        }
    };
    assert_eq!(refusal.code, Code::InvalidArgument);
    assert!(
        bytes < 3 << 20,
        "no update was queued behind the first: {bytes} bytes"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn screen_requires_the_console_role_throughout_the_session() {
    let rig = Rig::start(1).await;
    let only_reads = Http::with_role(&rig.cluster, rig.at, Role::Viewer).await;
    let ada = member_of_web(&rig.cluster, &rig.admin).await;
    for (program, status) in [(&only_reads, 403), (&ada, 404)] {
        upgrading(program).get("/vms/web/screen").await.refusal(status);
        program.get("/vms/web/screenshot").await.refusal(status);
        program
            .post("/vms/web/keys", json!({"text": "a"}))
            .await
            .refusal(status);
    }

    rig.admin
        .patch("/vms/web", json!({"labels": {"team": "web"}}))
        .await
        .done();
    let mut viewer = Viewer::open(&ada).await;
    viewer.key(SHIFT, true).await;
    rig.assert_input("+2a").await;
    rig.admin
        .patch("/vms/web", json!({"labels": {"team": "db"}}))
        .await
        .done();
    assert_eq!(closed(&mut viewer.socket).await.0, 1011);
    rig.assert_input("+2a release").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_screenshot_is_a_png_and_an_invalid_picture_is_an_error() {
    let rig = Rig::start(1).await;
    let (headers, png) = download(&rig.admin, "/vms/web/screenshot").await;
    assert_eq!(headers["content-type"], "image/png");
    assert_eq!(
        (&png[..4], &png[16..24]),
        (&b"\x89PNG"[..], &[0, 0, 4, 0, 0, 0, 0, 128][..])
    );
    rig.change(|devices| devices.is_hostile = true);
    let refused = rig.admin.get("/vms/web/screenshot").await;
    assert!(refused.text.contains("invalid picture"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_validated_and_typed_once_despite_migration_and_retry() {
    let rig = Rig::start(1).await;
    for (body, field) in [
        (json!({"text": "aü"}), "text"),
        (json!({"text": "a", "keys": ["entr"]}), "keys"),
        (json!({}), "keys"),
        (json!({"text": "a", "layout": "xx"}), "layout"),
        (json!({"text": "a".repeat(4097), "delay_ms": 1}), "text"),
        (json!({"text": "ab", "delay_ms": 30_001}), "delay_ms"),
    ] {
        assert_eq!(rig.admin.post("/vms/web/keys", body).await.refusal(400).1, field);
    }
    let keys = json!({"text": "z", "keys": ["ctrl-c"], "layout": "de"});
    let once = rig.admin.and("idempotency-key", "k1");
    rig.change(|devices| devices.loses_answers = true);
    let migrate = async {
        rig.assert_input("+15 -15").await;
        rig.migrate().await;
    };
    let (typed, ()) = tokio::join!(once.post("/vms/web/keys", keys.clone()), migrate);
    assert_eq!(typed.done(), json!({"keystrokes": 2}));
    once.post("/vms/web/keys", keys).await.done();
    rig.admin.post("/vms/web/keys", json!({"text": "z"})).await.done();
    rig.assert_input("+15 -15 +1d +2e -2e -1d +2c -2c").await;
}
