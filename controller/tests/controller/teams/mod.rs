//! Two teams on one cluster. ada operates the VMs with `team=web`; all names of the other team contain [`OTHER`].

/// A message with these fields, each converted by `into`.
macro_rules! message {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($message:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut message = drover_proto::v1::$message::default();
        $(crate::teams::set(&mut message.$field, message!(@value $field $($value)?));)*
        message
    }};
}

mod firewall;
mod labels;
mod operations;
mod overload;
mod overtaken;
mod problems;
mod sharing;
mod volumes;

use std::fmt::Debug;

use drover_pki::{IdentityKind, KnownServers};
use drover_proto::rpc::{self, Method, Rpc};
use drover_proto::unary::{Encoded, Payload};
use drover_proto::v1::{self, PlacementRuleKind, Role, SnapshotPhase, VmState};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use prost::bytes::Bytes;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::api::serve_console;
use crate::support::callers::{channel, credentials};
use crate::support::scripted_host::Host;
use crate::support::{Cluster, patient, soon, until};

const OTHER: &str = "rival";
/// The memory of each host, and the part of it that the other team's running VM has.
const HOST_MIB: u64 = 7_919;
const OTHER_MIB: u64 = 4_000;
const MIB: u64 = 1 << 20;
const DOWNLOAD: &str = "download-0123456789abcdef0123456789abcdef.iso";

fn set<T>(field: &mut T, value: impl Into<T>) {
    *field = value.into();
}

/// The spec of a VM whose team label is the first part of its name.
fn spec(name: &str) -> v1::VmSpec {
    let label = format!("team={}", name.split('-').next().unwrap());
    message!(VmSpec {
        name,
        vcpus: 1u32,
        memory_mib: 64u64,
        kernel: "probe",
        labels: [label]
    })
}

fn disk(volume: &str) -> v1::VmDisk {
    message!(VmDisk {
        volume: volume.trim_end_matches(":ro"),
        read_only: volume.ends_with(":ro")
    })
}

fn nic(network: &str) -> v1::VmNic {
    message!(VmNic { network })
}

fn apart(group: &str) -> v1::PlacementRule {
    message!(PlacementRule {
        kind: PlacementRuleKind::AntiAffinity,
        name: group
    })
}

/// Fails if the text has a name of the other team, or the capacity of a host.
fn assert_private(what: &str, text: &str) {
    for hidden in [
        OTHER,
        &format!("{HOST_MIB} MiB"),
        "vCPUs free",
        "per CPU",
        "777 MiB",
    ] {
        assert!(!text.contains(hidden), "{what} shows {hidden:?}: {text}");
    }
}

/// Calls any method, unary or streaming: on the wire, a unary call is a stream with one message.
async fn call<R: Rpc>(
    channel: &Channel,
    token: Option<&str>,
    message: R::Request,
) -> Result<R::Response, ApiError> {
    let answer = call_encoded(channel, token, R::METHOD, message.to_wire()).await?;
    Ok(R::Response::from_wire(&answer).unwrap())
}

async fn call_encoded(
    channel: &Channel,
    token: Option<&str>,
    method: Method,
    message: Vec<u8>,
) -> Result<Bytes, ApiError> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let first = async {
        let answers = client
            .server_streaming(request, method.path.parse().unwrap(), Encoded)
            .await?;
        Ok::<_, Status>(answers.into_inner().message().await?.unwrap_or_default())
    };
    soon(method.name, first)
        .await
        .map_err(|status| ApiError::from(&status))
}

/// `web` runs on host1 and `rival` on host2. Each has the volume `NAME-data`, the network `NAME-net` and the snapshot
/// `NAME-snap`; both read the volume `tools` and are in the network `lan`. host4 lacks their pool.
struct Teams {
    cluster: Cluster,
    hosts: Vec<Host>,
    admin: Channel,
    ada: Channel,
    token: String,
}

impl Teams {
    async fn start() -> Self {
        Self::start_with(&patient()).await
    }

    async fn start_with(config: &serde_json::Value) -> Self {
        let cluster = Cluster::start(1, config).await;
        let level = || cluster.node(0).read(State::feature_level);
        until("all features", || (level() == FEATURE_LEVEL).then_some(())).await;
        let certificate = std::fs::read(cluster.files.home(0).join("data/api/cert.pem")).unwrap();
        let (addr, servers) = (cluster.api_addr(0), KnownServers::from_pem(&certificate).unwrap());
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let mut teams = Self {
            admin: channel(&cluster, 0, &credentials(&cluster, IdentityKind::User, "admin")),
            ada: servers
                .channel(&endpoint, "127.0.0.1", move || TcpStream::connect(addr))
                .unwrap(),
            cluster,
            hosts: Vec::new(),
            token: String::new(),
        };
        for number in 1..=4 {
            teams.add_host(number).await;
        }
        teams.settle(|state| state.host_count() == 4).await;
        for image in ["probe", "initrd", "setup.iso"] {
            teams.publish_image(image).await;
        }
        teams.add_volume("tools").await;
        for name in ["lan", "web-net", "rival-net"] {
            let network = message!(Network { name });
            teams
                .admin::<rpc::CreateNetwork>(message!(CreateNetworkRequest { network }))
                .await;
        }
        teams.token = teams.add_team("web", "ada", "host1", 64).await;
        teams.add_team(OTHER, "rival-user", "host2", OTHER_MIB).await;
        teams
    }

    async fn add_host(&mut self, number: u8) {
        let mut host = Host::new(&self.cluster.files, number);
        let spec = &mut host.spec;
        spec.agent_addr = serve_console(&self.cluster, &spec.name).await;
        spec.capacity = Some(v1::HostCapacity {
            cpus: 8,
            memory_mib: HOST_MIB,
        });
        spec.networks = ["lan", "rival-net", "web-net"].map(Into::into).into();
        spec.pools = vec![if number == 4 { "far" } else { "default" }.into()];
        spec.firewall = "ok".into();
        spec.device_model = drover_state::limits::MODEL_FIRMWARE;
        (
            spec.supports_firmware,
            spec.supports_volume_moves,
            spec.supports_unplugged_nics,
        ) = (true, true, true);
        let images = [
            ("initrd", "initrd"),
            ("db.raw", "disk"),
            ("db.raw.xz", "xz"),
            ("setup.iso", "iso"),
            (DOWNLOAD, "iso"),
        ];
        spec.images
            .extend(images.map(|(name, kind)| message!(Image { name, kind })));
        for (number, image) in spec.images.iter_mut().enumerate() {
            image.blake3 = format!("{number:064x}");
        }
        self.hosts.push(host);
    }

    async fn publish_image(&self, name: &str) {
        let subject = format!("image/{name}");
        self.admin::<rpc::Publish>(message!(PublishRequest {
            subject,
            all_teams: true
        }))
        .await;
    }

    async fn add_volume(&self, name: &str) {
        let volume = message!(Volume {
            name,
            size_bytes: MIB
        });
        self.admin::<rpc::CreateVolume>(message!(CreateVolumeRequest { volume }))
            .await;
    }

    /// Creates a team's objects and its operator, and returns the operator's token.
    async fn add_team(&mut self, team: &str, user: &str, host: &str, memory_mib: u64) -> String {
        let data = format!("{team}-data");
        self.add_volume(&data).await;
        let (disks, nics) = (
            vec![disk(&data), disk("tools:ro")],
            vec![nic("lan"), nic(&format!("{team}-net"))],
        );
        let balloon = v1::Balloon::On.into();
        self.run(v1::VmSpec {
            host: host.into(),
            memory_mib,
            disks,
            nics,
            balloon,
            vsock: true,
            ..spec(team)
        })
        .await;
        self.admin::<rpc::CreateSnapshot>(message!(CreateSnapshotRequest {
            vm: team,
            name: format!("{team}-snap")
        }))
        .await;
        self.settle(|state| {
            state
                .snapshots()
                .all(|snapshot| snapshot.phase() == SnapshotPhase::Ready)
        })
        .await;
        let role = message!(RoleBinding {
            role: Role::Operator,
            vms: format!("team={team}")
        });
        let (new, token) = (
            message!(User {
                name: user,
                roles: [role]
            }),
            message!(Token { user }),
        );
        self.admin::<rpc::CreateUser>(message!(CreateUserRequest { user: new }))
            .await;
        self.admin::<rpc::CreateToken>(message!(CreateTokenRequest { token }))
            .await
            .text
    }

    /// Creates a stopped VM as the administrator.
    async fn create(&self, spec: v1::VmSpec) {
        self.admin::<rpc::CreateVm>(message!(CreateVmRequest { spec }))
            .await;
    }

    async fn run(&mut self, spec: v1::VmSpec) {
        let name = spec.name.clone();
        self.admin::<rpc::CreateVm>(message!(CreateVmRequest { spec, start: true }))
            .await;
        self.settle(|state| state.vm(&name).unwrap().state() == VmState::Running)
            .await;
    }

    async fn stop(&mut self, name: &str) {
        self.admin::<rpc::StopVm>(message!(StopVmRequest { name })).await;
        self.settle(|state| state.vm(name).unwrap().state() == VmState::Stopped)
            .await;
    }

    /// Runs the scripted hosts, which are otherwise idle, until `is_reached` returns true.
    async fn settle(&mut self, is_reached: impl Fn(&State) -> bool) {
        soon("the hosts' work", async {
            while !self.cluster.node(0).read(&is_reached) {
                for host in &mut self.hosts {
                    host.work().await;
                }
            }
        })
        .await;
    }

    fn state(&self) -> State {
        self.cluster.node(0).read(State::clone)
    }

    /// Everything that ada must not change: the other team's objects, the shared ones and the cluster's.
    fn foreign(&self) -> Vec<String> {
        let state = self.state();
        let text = |object: &dyn Debug| format!("{object:?}");
        let mut objects: Vec<String> = state.vms().map(|vm| text(vm)).collect();
        objects.extend(state.snapshots().map(|snapshot| text(snapshot)));
        objects.extend(state.migrations().map(|migration| text(migration)));
        objects.retain(|object| !object.contains("\"team=web\"") && !object.contains("vm: \"web"));
        objects.extend(["tools", "rival-data"].map(|name| text(&state.volume(name))));
        objects.extend(state.hosts().map(|host| text(host)));
        objects.extend(state.networks().map(|network| text(network)));
        objects.push(text(&drover_state::access::list_users(&state)));
        objects.push(text(&drover_state::access::list_tokens(&state, "rival-user")));
        objects.push(text(&state.policy()));
        objects
    }

    async fn admin<R: Rpc>(&self, request: R::Request) -> R::Response {
        call::<R>(&self.admin, None, request).await.expect(R::METHOD.name)
    }

    /// Calls as ada. Asserts that no foreign object changes, and that errors reveal only names from the request.
    async fn ada<R: Rpc<Request: Debug, Response: Debug>>(
        &self,
        request: R::Request,
    ) -> Result<R::Response, ApiError> {
        let (before, asked) = (self.foreign(), format!("{request:?}"));
        let answer = call::<R>(&self.ada, Some(&self.token), request).await;
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
        let is_echo = |word: &str| {
            answer.is_err() && word.contains(OTHER) && asked.split(is_separator).any(|own| own == word)
        };
        let text = format!("{answer:?}");
        let words: Vec<&str> = text.split(is_separator).filter(|word| !is_echo(word)).collect();
        assert_private(&asked, &words.join(" "));
        assert_eq!(self.foreign(), before, "{asked}");
        answer
    }

    async fn refused<R: Rpc<Request: Debug, Response: Debug>>(&self, request: R::Request) -> Code {
        self.ada::<R>(request).await.expect_err(R::METHOD.name).code
    }
}
