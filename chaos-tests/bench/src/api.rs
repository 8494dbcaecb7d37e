//! How long reads of the REST interface take: `cargo xtask bench api`. A client lists 1,000 VMs by page and reads single
//! ones, also by Redfish, at a follower: first alone, then while 200 streams get the events of ten changes a second.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request};
use drover_chaos_cluster::client::{probe_spec, request_id};
use drover_chaos_cluster::cluster::{CONTROLLERS, controller_addrs, controller_name};
use drover_chaos_cluster::{Cluster, Settings, await_some};
use drover_pki::{KnownServers, dial};
use drover_proto::v1;
use futures_util::StreamExt;
use serde::Serialize;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::host::Host;
use crate::many::{to_error, vm_name};
use crate::options::ClusterOptions;

const VMS: usize = 1000;
const STREAMS: usize = 200;
const CHANGE_INTERVAL: Duration = Duration::from_millis(100);
const API_PORT: u16 = 7443;
const ANSWER_BYTES_MAX: usize = 16 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);
const USER: &str = "bench";

/// The options.
#[derive(clap::Args)]
pub struct Arguments {
    /// How often all VMs are listed
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    runs: u32,
    #[command(flatten)]
    cluster: ClusterOptions,
}

#[derive(Debug, Serialize)]
struct Report {
    host: Host,
    alone: Reads,
    with_streams: Reads,
    /// Events that each stream got meanwhile.
    events: usize,
}

#[derive(Debug, Serialize)]
struct Reads {
    /// Pages of 100 VMs, which the follower answers.
    page: Latency,
    /// Single VMs, which the leader answers.
    vm: Latency,
    /// The same VMs as systems of Redfish.
    system: Latency,
    /// The median of `system` divided by that of `vm`.
    system_to_vm: f64,
}

#[derive(Debug, Serialize)]
struct Latency {
    requests: usize,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

impl Latency {
    fn new(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let percentile =
            |percent: usize| times[(times.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1000.0;
        Self {
            requests: times.len(),
            p50_ms: percentile(50),
            p99_ms: percentile(99),
            max_ms: percentile(100),
        }
    }
}

/// Measures, prints the figures, and writes the JSON.
pub fn bench(arguments: &Arguments) -> Result<()> {
    arguments.cluster.check("cargo xtask bench api")?;
    let host = Host::here();
    let mut cluster = Cluster::start(&arguments.cluster.setup(Settings::default()))?;
    let port = Port::open(&mut cluster)?;
    for number in 0..VMS {
        let spec = probe_spec(&vm_name(number), "", 64, 1, "own=16M rate=2000");
        cluster.client.create_vm(&spec, false).map_err(to_error)?;
    }
    // A thread of their own for the streams, so that the reader does not wait for them.
    let streams = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let reader = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    await_some("the follower to have all VMs", || {
        reader.block_on(read(&port, 1)).map_err(|error| error.to_string())
    });
    let alone = reader.block_on(read(&port, arguments.runs))?;
    let counts = streams.block_on(follow(&port))?;
    let (stop, stopped) = watch::channel(false);
    let changes = streams.spawn(change(port.clone(), stopped));
    let with_streams = reader.block_on(read(&port, arguments.runs))?;
    stop.send(true)?;
    let events = streams.block_on(changes)??;
    await_some("each stream to have all events", || {
        match counts.iter().map(|count| *count.borrow()).min() {
            Some(least) if least < events => Err(format!("{least} of {events}")),
            _ => Ok(()),
        }
    });
    let report = Report {
        host,
        alone,
        with_streams,
        events,
    };
    println!("{report:#?}");
    arguments.cluster.write_figures(&report)
}

/// A follower's `api_listen`, and a token for it.
#[derive(Clone)]
struct Port {
    addr: std::net::SocketAddr,
    servers: KnownServers,
    token: String,
}

impl Port {
    fn open(cluster: &mut Cluster) -> Result<Self> {
        let token = token(cluster)?;
        let follower = (cluster.leader() + 1) % CONTROLLERS;
        let mut addr: std::net::SocketAddr = controller_addrs()[follower].parse()?;
        addr.set_port(API_PORT);
        let folder = cluster.scratch().join(controller_name(follower));
        cluster.configure_controller(follower, |config| config["api_listen"] = addr.to_string().into());
        let pem = await_some("its certificate", || {
            std::fs::read(folder.join("data/api/cert.pem")).map_err(|error| error.to_string())
        });
        Ok(Self {
            addr,
            servers: KnownServers::from_pem(&pem)?,
            token,
        })
    }

    /// A new connection, HTTP/2 as browsers use it.
    fn connect(&self) -> Result<Channel> {
        let addr = self.addr;
        let endpoint = Endpoint::from_shared(format!("http://{addr}"))?.timeout(TIMEOUT);
        Ok(self
            .servers
            .channel(&endpoint, &addr.ip().to_string(), move || dial(addr.to_string()))?)
    }

    async fn send(&self, connection: &Channel, method: Method, path: &str) -> Result<Body> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {}", self.token))
            .header("accept", "application/json, text/event-stream");
        let answer = connection
            .clone()
            .oneshot(request.body(tonic::body::Body::empty())?)
            .await?;
        ensure!(answer.status().is_success(), "{path}: {}", answer.status());
        Ok(Body::new(answer.into_body()))
    }
}

fn token(cluster: &Cluster) -> Result<String> {
    let role = v1::RoleBinding {
        role: v1::Role::Operator.into(),
        vms: String::new(),
    };
    let user = v1::CreateUserRequest {
        request_id: request_id(),
        user: Some(v1::User {
            name: USER.into(),
            roles: vec![role],
            ..Default::default()
        }),
        ..Default::default()
    };
    await_some("the cluster to take users", || {
        let created = cluster.client.call(&user, |mut client, request| async move {
            client.create_user(request).await
        });
        created.map_err(|fault| fault.to_string())
    });
    let token = v1::CreateTokenRequest {
        token: Some(v1::Token {
            user: USER.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let created = cluster.client.call(&token, |mut client, request| async move {
        client.create_token(request).await
    });
    Ok(created.map_err(to_error)?.text)
}

/// Lists all VMs `runs` times, and reads the first VM of each page.
async fn read(port: &Port, runs: u32) -> Result<Reads> {
    let connection = port.connect()?;
    let get = async |path: &str, times: &mut Vec<Duration>| {
        let began = Instant::now();
        let body = to_bytes(port.send(&connection, Method::GET, path).await?, ANSWER_BYTES_MAX).await?;
        times.push(began.elapsed());
        anyhow::Ok(serde_json::from_slice::<serde_json::Value>(&body)?)
    };
    let (mut pages, mut vms, mut systems) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        let (mut next, mut listed) = (Some("/api/v1/vms".to_owned()), 0);
        while let Some(path) = next.filter(|_| listed < VMS) {
            let page = get(&path, &mut pages).await?;
            listed += page["items"].as_array().map_or(0, Vec::len);
            let first = page["items"][0]["name"].as_str().context("an empty page")?;
            get(&format!("/api/v1/vms/{first}"), &mut vms).await?;
            get(&format!("/redfish/v1/Systems/{first}"), &mut systems).await?;
            next = page["next_page"]
                .as_str()
                .map(|token| format!("/api/v1/vms?page_token={token}"));
        }
        ensure!(listed == VMS, "{listed} of {VMS} VMs were listed");
    }
    let (vm, system) = (Latency::new(vms), Latency::new(systems));
    Ok(Reads {
        page: Latency::new(pages),
        system_to_vm: system.p50_ms / vm.p50_ms,
        vm,
        system,
    })
}

/// Opens the streams, each on its own connection; returns their counts of events.
async fn follow(port: &Port) -> Result<Vec<watch::Receiver<usize>>> {
    let mut counts = Vec::new();
    for _ in 0..STREAMS {
        let mut stream = port
            .send(&port.connect()?, Method::GET, "/api/v1/events")
            .await?
            .into_data_stream();
        let (count, counted) = watch::channel(0);
        tokio::spawn(async move {
            while let Some(Ok(frame)) = stream.next().await {
                count.send_modify(|count| *count += usize::from(frame.starts_with(b"id:")));
            }
        });
        counts.push(counted);
    }
    Ok(counts)
}

/// Cordons and uncordons a host until `stopped`; returns how often.
async fn change(port: Port, stopped: watch::Receiver<bool>) -> Result<usize> {
    let (connection, mut ticks, mut changes) = (port.connect()?, tokio::time::interval(CHANGE_INTERVAL), 0);
    while !*stopped.borrow() {
        ticks.tick().await;
        let path = ["/api/v1/hosts/host1/cordon", "/api/v1/hosts/host1/uncordon"][changes % 2];
        to_bytes(
            port.send(&connection, Method::POST, path).await?,
            ANSWER_BYTES_MAX,
        )
        .await?;
        changes += 1;
    }
    Ok(changes)
}
