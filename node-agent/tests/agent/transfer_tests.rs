//! Tests of transfers between two agents, and from a scripted source.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_node_agent::storage::snapshots;
use drover_node_agent::{Agent, Config};
use drover_pki::{Credentials, IdentityKind, TlsFiles, dial, host_dns};
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::job::Work;
use drover_proto::v1::transfers_client::TransfersClient;
use drover_proto::v1::transfers_server::{Transfers, TransfersServer};
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::PATIENCE;
use crate::fake_fleet::{Call, FakeFleet};
use crate::world::{World, migration, run};

const TIB: u64 = 1 << 40;

fn issue(world: &World, kind: IdentityKind, name: &str) -> TlsFiles {
    world
        .ca
        .issue_to(&world.dir.path().join("peers"), kind, name)
        .unwrap()
}

/// The agent of host2, with its own controller and the pool `far`.
struct Source {
    agent: Agent,
    fleet: FakeFleet,
    pool: PathBuf,
}

async fn source(world: &World) -> Source {
    let controller = issue(world, IdentityKind::Controller, "c2");
    let (fleet, addr) = FakeFleet::start(&Credentials::load(&controller, "test").unwrap()).await;
    let pool = world.dir.path().join("far");
    let mark = Mark {
        cluster_id: "test".into(),
        pool: "far".into(),
    };
    fs::create_dir_all(pool.join("data")).unwrap();
    fs::write(pool.join(MARK_FILE), mark.to_string()).unwrap();
    let file = File::create(pool.join("data/data-1.raw")).unwrap();
    file.set_len(TIB).unwrap();
    file.write_all_at(&vec![7; 3 << 20], 4096).unwrap();
    file.write_all_at(b"last", TIB - 4).unwrap();
    let config = Config {
        name: "host2".into(),
        data_dir: world.dir.path().join("data2"),
        controllers: vec![addr],
        tls: issue(world, IdentityKind::Host, "host2"),
        pools: [("far".to_owned(), pool.clone())].into(),
        ..world.config.clone()
    };
    let agent = Agent::start(config, || Ok(Vec::new())).await.unwrap();
    Source { agent, fleet, pool }
}

fn volume_from(addr: SocketAddr) -> Transfer {
    Transfer {
        from: "host2".into(),
        from_addr: addr.to_string(),
        to: "host1".into(),
        volume: Some(Volume {
            name: "data".into(),
            pool: "far".into(),
            size_bytes: TIB,
            content_id: 1,
            initialized: true,
            moving: Some(VolumeMove {
                pool: "default".into(),
                content_id: 2,
                ..VolumeMove::default()
            }),
            ..Volume::default()
        }),
        snapshot: None,
    }
}

pub fn order(world: &World, work: Work) -> String {
    let job = Job::from(work);
    world.fleet.say(|script| {
        script.desired.jobs = vec![job.clone()];
    });
    job.id
}

pub async fn result(world: &World, id: &str) -> ReportJobRequest {
    let result = |call: &Call| match call {
        Call::Job(report) if report.id == id && report.update() != JobUpdate::Progress => {
            Some(report.clone())
        }
        _ => None,
    };
    world.fleet.until(id, result).await
}

pub async fn perform(world: &World, work: Work) {
    let report = result(world, &order(world, work)).await;
    assert_eq!(report.update(), JobUpdate::Done, "{report:?}");
}

fn files_in(folder: &Path) -> usize {
    fs::read_dir(folder).unwrap().count()
}

pub async fn a_sparse_volume_and_a_snapshot_are_copied_from_another_host() {
    let world = World::new().await;
    let (source, _agent) = (source(&world).await, world.agent().await);
    let volume = volume_from(source.agent.addr());
    let snapshot = Transfer {
        volume: None,
        snapshot: Some(SnapshotTransfer {
            id: "s1".into(),
            from_pool: "far".into(),
            from_id: "s1".into(),
            to_pool: "default".into(),
            number: 2,
            memory_bytes: 6,
            disks: vec![TransferDisk {
                slot: 1,
                size_bytes: 10,
            }],
        }),
        ..volume.clone()
    };
    let (names, old) = (
        ["disk-1.raw", "memory", "state", "manifest"],
        source.pool.join(".snapshots/test/s1"),
    );
    fs::create_dir_all(&old).unwrap();
    for name in names {
        fs::write(old.join(name), name).unwrap();
    }
    let mut disks_only = snapshot.clone();
    let of = disks_only.snapshot.as_mut().unwrap();
    (of.number, of.memory_bytes) = (3, 0);
    let mut empty = disks_only.clone();
    let of = empty.snapshot.as_mut().unwrap();
    (of.id, of.from_id, of.number, of.disks) = ("s4".into(), "s4".into(), 5, Vec::new());
    let offers = vec![volume, snapshot, disks_only, empty];
    (source.fleet).say(|script| script.desired.offers = offers.clone());
    for transfer in offers {
        perform(&world, Work::Transfer(transfer)).await;
    }

    let pool = &world.config.pools["default"];
    let [original, copy] = [source.pool.join("data/data-1.raw"), pool.join("data/data-2.raw")]
        .map(|path| File::open(path).unwrap());
    for at in [0, TIB - (4 << 20)] {
        let [expected, found] = [&original, &copy].map(|file| {
            let mut data = vec![0; 4 << 20];
            file.read_exact_at(&mut data, at).unwrap();
            data
        });
        assert!(expected == found, "at {at}");
    }
    assert!(copy.metadata().unwrap().blocks() * 512 < 8 << 20);
    let new = pool.join(".snapshots/test/s2");
    assert_eq!(
        names.map(|name| fs::read_to_string(new.join(name)).unwrap()),
        names
    );
    assert_eq!([files_in(&pool.join("data")), files_in(&new)], [1, 4]);
    // The listing for a restored cluster includes the disk-only copies. It omits s2, whose manifest has no id.
    let mut copies = snapshots::copies(pool, "test").unwrap();
    copies.sort();
    assert_eq!(copies, [("s1".to_owned(), 3), ("s4".to_owned(), 5)]);
}

pub async fn a_source_serves_only_offered_files_and_only_to_the_named_host() {
    let world = World::new().await;
    let (source, _agent) = (source(&world).await, world.agent().await);
    let addr = source.agent.addr();
    let offer = volume_from(addr);
    source
        .fleet
        .say(|script| script.desired.offers = vec![offer.clone()]);
    // Run one transfer first, to be sure that the source agent has received the offer.
    perform(&world, Work::Transfer(offer.clone())).await;
    let denied = Some(Code::Denied);
    for (kind, name, job, file, expected) in [
        (IdentityKind::Host, "host1", offer.job_id(), "volume", None),
        (IdentityKind::Host, "host3", offer.job_id(), "volume", denied),
        (
            IdentityKind::Controller,
            "host1",
            offer.job_id(),
            "volume",
            denied,
        ),
        (IdentityKind::Host, "host1", "other".to_owned(), "volume", denied),
        (
            IdentityKind::Host,
            "host1",
            offer.job_id(),
            "../data/data-1.raw",
            denied,
        ),
    ] {
        let credentials = Arc::new(Credentials::load(&issue(&world, kind, name), "test").unwrap());
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let link = credentials.link(&endpoint, &host_dns("host2"), move || dial(addr.to_string()));
        let request = ReadTransferRequest {
            job,
            file: file.into(),
            offset: 0,
            decompresses: false,
        };
        let answer = TransfersClient::new(link.unwrap()).read_transfer(request).await;
        assert_eq!(
            answer.err().map(|status| ApiError::from(&status).code),
            expected,
            "{name} {file}"
        );
    }
}

pub async fn a_source_ends_a_stream_when_its_offer_is_withdrawn() {
    let world = World::new().await;
    let source = source(&world).await;
    // Write more data than the connection can buffer.
    let file = File::options()
        .write(true)
        .open(source.pool.join("data/data-1.raw"));
    file.unwrap().write_all_at(&vec![7; 32 << 20], 0).unwrap();
    let addr = source.agent.addr();
    let offer = volume_from(addr);
    let credentials = Arc::new(Credentials::load(&world.config.tls, "test").unwrap());
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    // Each call has its own connection, so that an unread stream blocks no other.
    let read_when = async |is_offered: bool| {
        let link = credentials.link(&endpoint, &host_dns("host2"), move || dial(addr.to_string()));
        let mut client = TransfersClient::new(link.unwrap());
        loop {
            let request = ReadTransferRequest {
                job: offer.job_id(),
                file: "volume".into(),
                offset: 0,
                decompresses: false,
            };
            let answer = client.read_transfer(request).await;
            if let Err(status) = &answer {
                assert_eq!(ApiError::from(status).code, Code::Denied, "{status}");
            }
            if answer.is_ok() == is_offered {
                break (client, answer);
            }
        }
    };
    (source.fleet).say(|script| script.desired.offers = vec![offer.clone()]);
    let (_client, answer) = tokio::time::timeout(PATIENCE, read_when(true)).await.unwrap();
    let mut stream = answer.unwrap().into_inner();
    source.fleet.say(|script| script.desired.offers.clear());
    drop(tokio::time::timeout(PATIENCE, read_when(false)).await.unwrap());
    let status = loop {
        match stream.message().await {
            Ok(piece) => assert!(piece.is_some(), "the whole volume was sent"),
            Err(status) => break status,
        }
    };
    assert_eq!(ApiError::from(&status).code, Code::Denied);
}

pub async fn source_serves_conntrack_entries_only_to_the_migration_target() {
    let world = World::new().await;
    let source = source(&world).await;
    let addr = source.agent.addr();
    let refusal = async |kind: IdentityKind, name: &str, id: &str| {
        let credentials = Arc::new(Credentials::load(&issue(&world, kind, name), "test").unwrap());
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let link = credentials.link(&endpoint, &host_dns("host2"), move || dial(addr.to_string()));
        let request = ReadConnectionsRequest {
            vm: "vm1".into(),
            migration: id.into(),
        };
        let answer = TransfersClient::new(link.unwrap())
            .read_connections(request)
            .await;
        answer.err().map(|status| ApiError::from(&status).code)
    };
    let mut vms = run(
        1,
        Some(migration("m2", "host2", "host1", 2, MigrationPhase::PreCopy)),
    )
    .vms;
    vms[0].firewall = Some(VmFirewall::default());
    // Mark the run as started by a migration, so that the agent boots no VMM for it.
    vms[0].started_by_migration = "m1".into();
    source.fleet.say(|script| script.desired.vms = vms);
    let offered = async { while refusal(IdentityKind::Host, "host1", "m2").await.is_some() {} };
    tokio::time::timeout(PATIENCE, offered).await.unwrap();
    for (kind, name, id) in [
        (IdentityKind::Host, "host1", "m1"),
        (IdentityKind::Host, "host3", "m2"),
        (IdentityKind::Controller, "host1", "m2"),
    ] {
        assert_eq!(refusal(kind, name, id).await, Some(Code::Denied), "{name} {id}");
    }
}

type PieceSender = mpsc::Sender<Result<TransferPiece, Status>>;

/// A fake transfer source that passes each call's offset and response sender to the test.
struct Scripted(mpsc::Sender<(u64, PieceSender)>);

#[tonic::async_trait]
impl Transfers for Scripted {
    type ReadTransferStream = ReceiverStream<Result<TransferPiece, Status>>;

    async fn read_transfer(
        &self,
        request: Request<ReadTransferRequest>,
    ) -> Result<Response<Self::ReadTransferStream>, Status> {
        let (pieces, stream) = mpsc::channel(1);
        let offset = request.into_inner().offset;
        self.0.send((offset, pieces)).await.unwrap();
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ReadConnectionsStream = ReceiverStream<Result<TrackedConnections, Status>>;

    async fn read_connections(
        &self,
        _: Request<ReadConnectionsRequest>,
    ) -> Result<Response<Self::ReadConnectionsStream>, Status> {
        Err(Status::unimplemented("not scripted"))
    }
}

async fn next_call(calls: &mut mpsc::Receiver<(u64, PieceSender)>) -> (u64, PieceSender) {
    tokio::time::timeout(PATIENCE, calls.recv())
        .await
        .unwrap()
        .unwrap()
}

pub async fn a_copy_resumes_after_a_restart_and_fails_on_an_invalid_piece() {
    let world = World::new().await;
    let credentials = Credentials::load(&issue(&world, IdentityKind::Host, "host2"), "test").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let work = Work::Transfer(volume_from(listener.local_addr().unwrap()));
    let (sender, mut calls) = mpsc::channel(1);
    let server = Server::builder()
        .tls_config(credentials.tonic_server())
        .unwrap()
        .add_service(TransfersServer::new(Scripted(sender)))
        .serve_with_incoming(TcpIncoming::from(listener));
    tokio::spawn(server);
    let piece = |offset| TransferPiece {
        size_bytes: TIB,
        offset,
        data: vec![7; 4096],
        ..TransferPiece::default()
    };
    let (id, agent) = (order(&world, work.clone()), world.agent().await);
    let (offset, pieces) = next_call(&mut calls).await;
    assert_eq!(offset, 0);
    pieces.send(Ok(piece(4096))).await.unwrap();
    drop(pieces);
    let (offset, _silent) = next_call(&mut calls).await;
    assert_eq!(offset, 8192, "after a broken stream");

    drop(agent);
    let _agent = world.agent().await;
    let (offset, pieces) = next_call(&mut calls).await;
    assert_eq!(offset, 8192, "after a restart");
    pieces.send(Ok(piece(TIB - 1))).await.unwrap();
    let reason = result(&world, &id).await.reason.unwrap();
    assert!(reason.message.contains("host2 sent invalid data"), "{reason:?}");

    let folder = world.config.pools["default"].join("data");
    assert_eq!(files_in(&folder), 2);
    perform(&world, Work::Removal(work.data())).await;
    assert_eq!(files_in(&folder), 0);
}
