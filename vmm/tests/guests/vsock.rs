//! Connections to the probe guest's vsock port on real KVM, by the control sockets of VMMs in their sandboxes: over an abort and a move, and
//! however a client behaves.

use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::v1::{ConnectPortRequest, ConnectPortResponse, DestroyRequest, VmmState};
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

use crate::common::{PATIENCE, World, has_seconds, incoming_by, seconds};
use crate::inside::{Caged, hand_host_way};
use crate::running::watch;

/// Where the guest sends back what it gets.
const ECHO: u32 = 7;
const PART: usize = 10_000;

fn with_vsock(config: &mut serde_json::Value) {
    config["cmdline"] = "own=16M hot=1M rate=2000 vsock=echo".into();
    config["vsock"] = serde_json::json!({"slot": 28});
}

async fn booted(world: &World) -> Caged {
    let mut caged = Caged::start(world, "host1", 1, with_vsock).await;
    assert_eq!(refused(&caged, ECHO).await, Code::VmState, "it does not run yet");
    caged.grant().await;
    caged.console("line", has_seconds(1)).await;
    caged
}

/// A stream to a port of the guest.
struct Stream {
    requests: mpsc::Sender<ConnectPortRequest>,
    answers: Streaming<ConnectPortResponse>,
    _line: DedicatedConnection,
    sent: u64,
}

/// Connects as an agent does: on a connection that nothing else goes by.
async fn connect(to: &Caged, port: u32) -> Result<Stream, ApiError> {
    let line = DedicatedConnection::default();
    let endpoint = Endpoint::from_static("http://vmm").executor(line.tasks());
    let mut vmm = to.process.client_by(endpoint).await;
    let (requests, receiver) = mpsc::channel(1);
    let wanted = ConnectPortRequest {
        vm: "vm1".into(),
        port,
        ..Default::default()
    };
    requests.send(wanted).await.unwrap();
    let answers = vmm.connect_port(ReceiverStream::new(receiver)).await;
    let answers = answers.map_err(|status| ApiError::from(&status))?.into_inner();
    Ok(Stream {
        requests,
        answers,
        _line: line,
        sent: 0,
    })
}

async fn refused(caged: &Caged, port: u32) -> Code {
    connect(caged, port).await.err().unwrap().code
}

impl Stream {
    /// The next numbered words, so that what is lost, doubled or of another stream is seen.
    fn words(&mut self) -> Vec<u8> {
        let words = self.sent..self.sent + PART as u64 / 8;
        self.sent = words.end;
        words.flat_map(u64::to_le_bytes).collect()
    }

    async fn send(&self, data: Vec<u8>, finished: bool) {
        let request = ConnectPortRequest {
            data,
            finished,
            ..Default::default()
        };
        self.requests.send(request).await.unwrap();
    }

    /// What comes, until it is so many bytes.
    async fn hear(&mut self, bytes: usize) -> Vec<u8> {
        let mut heard = Vec::new();
        while heard.len() < bytes {
            let answer = timeout(PATIENCE, self.answers.message()).await;
            heard.extend(answer.expect("nothing comes").unwrap().unwrap().data);
        }
        heard
    }

    /// Sends a part, and has it back.
    async fn echo(&mut self) {
        let words = self.words();
        self.send(words.clone(), false).await;
        assert!(
            self.hear(PART).await == words,
            "what came back is not what was sent"
        );
    }

    /// Why it ends.
    async fn end(&mut self) -> Option<Code> {
        loop {
            match timeout(PATIENCE, self.answers.message()).await.expect("no end") {
                Ok(Some(_)) => {}
                Ok(None) => return None,
                Err(status) => return Some(ApiError::from(&status).code),
            }
        }
    }
}

/// Waits until the guest says that it has so many connections.
async fn open_in_guest(caged: &mut Caged, count: u64) {
    let so = |seen: &str| seconds(seen, "vsock_open").last() == Some(&count);
    caged.console(&format!("{count} connections"), so).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_goes_on_over_an_abort_and_ends_with_a_move_on_both_sides() {
    needs_kvm!();
    let world = World::new();
    let mut source = booted(&world).await;
    assert_eq!(refused(&source, ECHO + 1).await, Code::PortClosed);
    let mut stream = connect(&source, ECHO).await.unwrap();
    for _ in 0..20 {
        stream.echo().await;
    }
    let target = async |migration: &str| {
        let mut target = Caged::start(&world, "host2", 2, |config| {
            with_vsock(config);
            incoming_by(config, migration, "host1");
        })
        .await;
        let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
        (target, info.listen_addr)
    };

    let (mut first, addr) = target("m1").await;
    hand_host_way(&world, &source.folder, "m1");
    source.send("m1", addr, None).await;
    first.state(VmmState::Ready).await;
    // What is sent now waits.
    let words = stream.words();
    stream.send(words.clone(), false).await;
    assert_eq!(refused(&source, ECHO).await, Code::VmState, "it stands");
    drop(first);
    source.outcome("m1", false).await;
    assert!(stream.hear(PART).await == words, "lost by an aborted migration");

    stream.echo().await;

    let (mut second, addr) = target("m2").await;
    hand_host_way(&world, &source.folder, "m2");
    source.send("m2", addr, None).await;
    second.state(VmmState::Ready).await;
    second.grant().await;
    source.committed("m2").await;
    assert_eq!(stream.end().await, Some(Code::VmMoved));
    open_in_guest(&mut second, 0).await;
    let mut again = connect(&second, ECHO).await.unwrap();
    again.echo().await;
    open_in_guest(&mut second, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_side_ends_a_connection_and_one_that_nobody_reads_holds_up_no_other() {
    needs_kvm!();
    let world = World::new();
    let mut vm = booted(&world).await;
    // Far more than waits anywhere on the way, both ways; nobody hears what comes back.
    let stuck = connect(&vm, ECHO).await.unwrap();
    let requests = stuck.requests.clone();
    let sending = tokio::spawn(async move {
        let request = ConnectPortRequest {
            data: vec![1; 60_000],
            ..Default::default()
        };
        while requests.send(request.clone()).await.is_ok() {}
    });
    let mut stream = connect(&vm, ECHO).await.unwrap();
    for _ in 0..50 {
        stream.echo().await;
    }
    open_in_guest(&mut vm, 2).await;
    // A client that is gone without a word.
    drop(stuck);
    timeout(PATIENCE, sending).await.expect("it is sent on").unwrap();
    open_in_guest(&mut vm, 1).await;
    // One that has said all hears the rest.
    let words = stream.words();
    stream.send(words.clone(), true).await;
    assert!(stream.hear(PART).await == words);
    assert_eq!(stream.end().await, None);
    open_in_guest(&mut vm, 0).await;
    let mut last = connect(&vm, ECHO).await.unwrap();
    last.echo().await;
    vm.vmm.destroy(DestroyRequest::default()).await.unwrap();
    assert_eq!(last.end().await, Some(Code::VmStopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_device_or_its_driver_nobody_is_connected_and_it_is_said_which() {
    needs_kvm!();
    let world = World::new();
    for (device, code) in [(false, Code::DeviceMissing), (true, Code::NoDriver)] {
        let mut vm = Caged::start(&world, "host1", 1 + u64::from(device), |config| {
            config["vsock"] = device.into()
        })
        .await;
        vm.grant().await;
        vm.console("line", has_seconds(1)).await;
        assert_eq!(refused(&vm, ECHO).await, code);
    }
}

#[cfg(feature = "chaos")]
#[tokio::test(flavor = "multi_thread")]
async fn a_backups_pause_refuses_no_connection_memory_target_or_input() {
    use drover_proto::v1::{InjectNmiRequest, SetMemoryRequest, WriteConsoleRequest};

    use crate::backups::{Images, begin, receive, request};
    use crate::hand_over_kills::Points;

    const PAUSED: &str = "backup.paused";
    needs_kvm!();
    let world = World::new();
    let (points, disk) = (Points::new(&world), world.path().join("disk.raw"));
    std::fs::write(&disk, [1; 4096]).unwrap();
    let change = |config: &mut serde_json::Value| {
        with_vsock(config);
        config.as_object_mut().unwrap().remove("sandbox");
        config["disks"] = serde_json::json!([{ "path": disk }]);
        config["balloon"] = serde_json::json!({"slot": 31});
    };
    let mut caged = Caged::start_with(&world, "host1", 1, change, |command| {
        command.env("DROVER_POINTS_DIR", &points.0)
    })
    .await;
    caged.grant().await;
    caged.console("line", has_seconds(1)).await;
    let mut vmm = caged.vmm.clone();
    points.hold(PAUSED);
    let begun = begin(&mut vmm, &caged.folder, request("i1", "", &[1])).await;
    points.await_reached(PAUSED).await;

    let other_calls = async {
        let target = SetMemoryRequest {
            revision: 1,
            target_mib: 16,
        };
        let info = vmm.set_memory(target).await.unwrap().into_inner();
        assert_eq!(info.devices.unwrap().memory.unwrap().target_mib, 16);
        let input = WriteConsoleRequest {
            data: b" ".to_vec(),
            ..Default::default()
        };
        assert_eq!(vmm.write_console(input).await.unwrap().into_inner().accepted, 1);
        // The request 0 sends nothing.
        let nmi = vmm.inject_nmi(InjectNmiRequest { request: 0 }).await;
        assert_ne!(
            nmi.err().map(|status| ApiError::from(&status).code),
            Some(Code::VmState)
        );
        points.release(PAUSED);
    };
    let (stream, ()) = tokio::join!(connect(&caged, ECHO), other_calls);
    stream.unwrap().echo().await;
    receive(&mut vmm, begun.unwrap(), &mut Images::new()).await;
}
