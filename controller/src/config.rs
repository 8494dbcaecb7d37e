//! Reads and checks the controller's configuration file; docs/reference/configuration.md describes its fields.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use drover_pki::TlsFiles;
use drover_proto::v1;
use drover_views::requests::NewRole;
use serde::Deserialize;
use url::Url;

use crate::api::MediaConfig;
use crate::consensus::{Peer, Tuning};
use crate::trusted_proxies::TrustedProxies;

/// Maximum size of the configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a name or cluster id in bytes, the same as for a DNS label.
const NAME_BYTES_MAX: usize = 63;
/// Minimum election timeout in heartbeat intervals, so that one or two late heartbeats do not start an election.
const HEARTBEATS_PER_ELECTION: u64 = 3;
/// Default TCP port of the witness process.
const WITNESS_PORT: u16 = 7103;

/// An error in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {cause}", .path.display())]
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        cause: std::io::Error,
    },
    /// The file has the wrong format.
    #[error("{}: {cause}", .path.display())]
    Form {
        /// Path of the configuration file.
        path: PathBuf,
        /// The parse error, with its position.
        cause: serde_json::Error,
    },
    /// A field has an invalid value.
    #[error("{}: {field} {problem}", .path.display())]
    Field {
        /// Path of the configuration file.
        path: PathBuf,
        /// Name of the invalid field.
        field: String,
        /// Description of the invalid value and the allowed values.
        problem: String,
    },
}

/// A controller's configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's id, as in its certificates.
    pub cluster_id: String,
    /// The member's id in the Raft group; never reused or changed.
    pub id: u64,
    /// The controller's name, as in its certificate.
    pub name: String,
    /// The data folder.
    pub data_dir: PathBuf,
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The `ip:port` at which other machines reach this controller.
    pub advertise: SocketAddr,
    /// The controller's IP address on a second network link, with the same port. Absent if there is only one link.
    pub second_ip: Option<IpAddr>,
    /// TCP port of the witness process; 0: none. If absent, 7103, or none if `advertise` is at 127.0.0.1 or `::1`.
    pub witness_port: Option<u16>,
    /// The initial members.
    pub members: Vec<MemberConfig>,
    /// If true, the controller joins an existing cluster by contacting `members`, and never forms a new cluster.
    #[serde(default)]
    pub join: bool,
    /// The controller's certificate files.
    pub tls: TlsFiles,
    /// Listen address of the API port, for browsers and clients without a certificate. If absent, the port is disabled.
    pub api_listen: Option<SocketAddr>,
    /// PEM certificate file for the API port. If absent, a self-signed certificate is used.
    pub api_cert: Option<PathBuf>,
    /// PEM private key file for `api_cert`, with mode 0600.
    pub api_key: Option<PathBuf>,
    /// Reverse proxies in front of the API port that are trusted to report client addresses.
    #[serde(default)]
    pub trusted_proxies: TrustedProxies,
    /// Origins at which browsers reach the API port. Needed if a proxy rewrites the `Host` header.
    #[serde(default)]
    pub public_origins: Vec<PublicOrigin>,
    /// HSTS `max-age` in seconds, which affects all ports of the host name. If absent, no HSTS header is sent.
    pub hsts_max_age_s: Option<u32>,
    /// Single sign-on for the API port. If absent, only passwords and tokens are accepted.
    pub oidc: Option<drover_oidc::Config<NewRole>>,
    /// Settings for image downloads. If absent, downloads are disabled.
    #[serde(default)]
    pub media: MediaConfig,
    /// Settings of a new cluster; missing ones have defaults.
    pub settings: Option<SettingsConfig>,
    /// Raft's timing; missing values have defaults.
    #[serde(default)]
    pub raft: RaftConfig,
}

/// An origin as browsers send it: in lower case, and without the default port.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct PublicOrigin(pub(crate) String);

impl TryFrom<String> for PublicOrigin {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if let Ok(url) = Url::parse(&text) {
            let origin = url.origin().ascii_serialization();
            if url.scheme() == "https" && url.as_str() == format!("{origin}/") && !origin.contains('*') {
                return Ok(Self(origin));
            }
        }
        Err(format!(
            "public_origins has {text:?}, expected https://NAME or https://NAME:PORT"
        ))
    }
}

/// An initial member.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// The member's Raft id.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// The member's `ip:port`.
    pub addr: SocketAddr,
}

/// Initial cluster settings; see `Settings` in common.proto.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SettingsConfig {
    lease_ms: Option<u64>,
    drift_margin_ms: Option<u64>,
    heartbeat_ms: Option<u64>,
    max_downtime_ms: Option<u32>,
    prepare_timeout_ms: Option<u64>,
    stall_timeout_ms: Option<u64>,
    switchover_timeout_ms: Option<u64>,
    allow_plaintext: Option<bool>,
}

/// Overrides of Raft's timing and log retention; see [`Tuning`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    heartbeat_ms: Option<u64>,
    election_min_ms: Option<u64>,
    election_max_ms: Option<u64>,
    snapshot_every: Option<u64>,
    entries_kept: Option<u64>,
}

impl Config {
    /// Reads and checks the file. Relative paths are relative to its folder.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error names the file, the field and the allowed values.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let failed = |source| ConfigError::File {
            path: path.to_owned(),
            cause: source,
        };
        let length = std::fs::metadata(path).map_err(failed)?.len();
        if length > FILE_BYTES_MAX {
            let too_large =
                format!("the configuration has {length} bytes, at most {FILE_BYTES_MAX} are allowed");
            return Err(failed(std::io::Error::other(too_large)));
        }
        let text = drover_text::read(path).map_err(failed)?;
        let mut config: Self = drover_text::from_json(&text).map_err(|source| ConfigError::Form {
            path: path.to_owned(),
            cause: source,
        })?;
        let folder = path.parent().unwrap_or(Path::new(""));
        config.data_dir = folder.join(&config.data_dir);
        config.tls = config.tls.resolve(folder);
        config.api_cert = config.api_cert.map(|path| folder.join(path));
        config.api_key = config.api_key.map(|path| folder.join(path));
        config.oidc = config.oidc.map(|oidc| oidc.resolve(folder));
        config.media.ca = config.media.ca.map(|path| folder.join(path));
        config.check().map_err(|(field, problem)| ConfigError::Field {
            path: path.to_owned(),
            field,
            problem,
        })?;
        Ok(config)
    }

    fn check(&self) -> Result<(), (String, String)> {
        let wrong = |field: &str, problem: String| Err((field.to_owned(), problem));
        check_name("cluster_id", &self.cluster_id)?;
        check_name("name", &self.name)?;
        let count = self.members.len();
        if !self.join && ![1, 3, 5].contains(&count) {
            let problem = format!("has {count} controllers, expected 1, 3 or 5");
            return wrong("members", problem);
        }
        let (mut ids, mut names, mut addrs) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (at, member) in self.members.iter().enumerate() {
            check_name(&format!("members[{at}].name"), &member.name)?;
            let unique = ids.insert(member.id) && names.insert(&member.name) && addrs.insert(member.addr);
            if member.id == 0 || !unique {
                let MemberConfig { id, name, addr } = member;
                let problem = format!(
                    "is {id}, {name}, {addr}, but ids, names and addresses must be unique, and ids begin at 1"
                );
                return wrong(&format!("members[{at}]"), problem);
            }
            if member.addr.ip().is_unspecified() || member.addr.port() == 0 {
                let problem = format!(
                    "is {}, expected an address that the other members can reach",
                    member.addr
                );
                return wrong(&format!("members[{at}].addr"), problem);
            }
        }
        let Some(me) = self.members.iter().find(|member| member.id == self.id) else {
            return wrong(
                "id",
                format!("is {}, expected one of the ids in members: {ids:?}", self.id),
            );
        };
        if me.name != self.name {
            return wrong(
                "name",
                format!(
                    "is {:?}, but id {} in members is {:?}",
                    self.name, self.id, me.name
                ),
            );
        }
        if me.addr != self.advertise {
            let problem = format!(
                "is {}, but members has {} for {}",
                self.advertise, me.addr, self.name
            );
            return wrong("advertise", problem);
        }
        if let Some(ip) = self.second_ip
            && let Err(expected) = drover_pki::check_second_ip(self.advertise.ip(), ip)
        {
            return wrong("second_ip", format!("is {ip}, {expected}"));
        }
        if let Some(port) = self.witness_port.filter(|port| *port != 0)
            && (port == self.listen.port() || self.api_listen.is_some_and(|api| api.port() == port))
        {
            let problem =
                format!("is {port}, as in listen or api_listen; expected another port, or 0 for none");
            return wrong("witness_port", problem);
        }
        self.check_api()?;
        self.check_raft()
    }

    fn check_api(&self) -> Result<(), (String, String)> {
        let wrong = |field: &str, problem: String| Err((field.to_owned(), problem));
        match (&self.api_cert, &self.api_key, self.api_listen) {
            (Some(_), None, _) => wrong("api_key", "is missing, expected the key of api_cert".to_owned()),
            (None, Some(_), _) => wrong(
                "api_cert",
                "is missing, expected the certificate of api_key".to_owned(),
            ),
            (Some(_), Some(_), None) => {
                let problem =
                    "is missing, expected an address such as 0.0.0.0:7443 for the certificate api_cert";
                wrong("api_listen", problem.to_owned())
            }
            (_, _, None) if self.oidc.is_some() => wrong(
                "api_listen",
                "is missing, expected an address such as 0.0.0.0:7443 for oidc".to_owned(),
            ),
            (_, _, Some(listen)) if listen == self.listen && listen.port() != 0 => wrong(
                "api_listen",
                format!("is {listen}, as listen is; expected another port"),
            ),
            _ => Ok(()),
        }
    }

    fn check_raft(&self) -> Result<(), (String, String)> {
        let wrong = |field: &str, problem: String| Err((field.to_owned(), problem));
        let Tuning {
            heartbeat_ms,
            election_min_ms,
            election_max_ms,
            snapshot_every,
            ..
        } = self.tuning();
        let election_least = heartbeat_ms.saturating_mul(HEARTBEATS_PER_ELECTION);
        if heartbeat_ms == 0 || election_min_ms < election_least {
            let problem = format!(
                "is {election_min_ms}, expected at least {HEARTBEATS_PER_ELECTION} times heartbeat_ms, which is {heartbeat_ms} and must not be 0"
            );
            return wrong("raft.election_min_ms", problem);
        }
        if election_max_ms <= election_min_ms {
            let problem = format!(
                "is {election_max_ms}, expected more than election_min_ms, which is {election_min_ms}"
            );
            return wrong("raft.election_max_ms", problem);
        }
        if snapshot_every == 0 {
            return wrong(
                "raft.snapshot_every",
                "is 0, expected at least 1 entry between two snapshots".to_owned(),
            );
        }
        Ok(())
    }

    /// The port of the witness process, if there is to be one.
    pub(crate) fn effective_witness_port(&self) -> Option<u16> {
        // Controllers at these addresses share one machine, and would compete for the default port.
        let ip = self.advertise.ip();
        let default = (ip != Ipv4Addr::LOCALHOST && ip != Ipv6Addr::LOCALHOST).then_some(WITNESS_PORT);
        self.witness_port.or(default).filter(|port| *port != 0)
    }

    /// This controller as a Raft peer.
    pub fn me(&self) -> Peer {
        Peer {
            id: self.id,
            name: self.name.clone(),
            addr: self.advertise.to_string(),
        }
    }

    /// The initial members.
    pub fn peers(&self) -> Vec<Peer> {
        let peer = |member: &MemberConfig| Peer {
            id: member.id,
            name: member.name.clone(),
            addr: member.addr.to_string(),
        };
        self.members.iter().map(peer).collect()
    }

    /// The settings of a new cluster.
    pub fn settings(&self) -> v1::Settings {
        let unset = SettingsConfig::default();
        let settings = self.settings.as_ref().unwrap_or(&unset);
        let default = drover_state::default_settings();
        let lease_ms = settings.lease_ms.unwrap_or(default.lease_ms);
        let margin_ms = settings.drift_margin_ms.filter(|ms| *ms != 0);
        // A default that does not fit the lease is left out (0); the cluster then derives the value from the lease.
        let heartbeat_ms = Some(default.heartbeat_ms).filter(|ms| *ms <= lease_ms / 2);
        v1::Settings {
            lease_ms,
            drift_margin_ms: margin_ms.unwrap_or_else(|| drover_state::default_drift_margin_ms(lease_ms)),
            heartbeat_ms: settings.heartbeat_ms.or(heartbeat_ms).unwrap_or(0),
            max_downtime_ms: settings.max_downtime_ms.unwrap_or(default.max_downtime_ms),
            prepare_timeout_ms: settings.prepare_timeout_ms.unwrap_or(default.prepare_timeout_ms),
            stall_timeout_ms: settings.stall_timeout_ms.unwrap_or(default.stall_timeout_ms),
            switchover_timeout_ms: settings
                .switchover_timeout_ms
                .unwrap_or(default.switchover_timeout_ms),
            allow_plaintext: settings.allow_plaintext.unwrap_or(default.allow_plaintext),
            start_delay_ms: default.start_delay_ms,
            team_images: false,
            trash_retention_ms: None,
            fence_after_ms: 0,
            migration_policy: None,
        }
    }

    /// Raft's timing.
    pub fn tuning(&self) -> Tuning {
        let default = Tuning::default();
        Tuning {
            heartbeat_ms: self.raft.heartbeat_ms.unwrap_or(default.heartbeat_ms),
            election_min_ms: self.raft.election_min_ms.unwrap_or(default.election_min_ms),
            election_max_ms: self.raft.election_max_ms.unwrap_or(default.election_max_ms),
            snapshot_every: self.raft.snapshot_every.unwrap_or(default.snapshot_every),
            entries_kept: self.raft.entries_kept.unwrap_or(default.entries_kept),
        }
    }
}

fn check_name(field: &str, name: &str) -> Result<(), (String, String)> {
    let letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let inside = |byte: u8| letter(byte) || byte == b'-';
    let ends = [name.bytes().next(), name.bytes().next_back()];
    let fits = name.len() <= NAME_BYTES_MAX
        && name.bytes().all(inside)
        && ends.into_iter().all(|end| end.is_some_and(letter));
    if fits {
        return Ok(());
    }
    let problem = format!(
        "is {name:?}, expected 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and -, beginning and ending with a letter or digit"
    );
    Err((field.to_owned(), problem))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn valid() -> Value {
        let member =
            |id: u64| json!({"id": id, "name": format!("c{id}"), "addr": format!("127.0.0.1:700{id}")});
        json!({
            "cluster_id": "dev-3f9a", "id": 1, "name": "c1", "data_dir": "data",
            "listen": "127.0.0.1:7001", "advertise": "127.0.0.1:7001",
            "members": [member(1), member(2), member(3)],
            "tls": {"ca": "ca.pem", "cert": "c1.pem", "key": "/keys/c1.key"},
        })
    }

    fn load(config: &Value) -> Result<Config, ConfigError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("controller.json");
        std::fs::write(&path, config.to_string()).unwrap();
        let loaded = Config::load(&path)?;
        assert_eq!(
            loaded.data_dir,
            folder.path().join("data"),
            "relative to the file"
        );
        assert_eq!(loaded.tls.key, Path::new("/keys/c1.key"), "absolute paths stay");
        Ok(loaded)
    }

    fn refusal(pointer: &str, value: &Value) -> String {
        let mut config = valid();
        let (parent, field) = pointer.rsplit_once('/').unwrap();
        match config.pointer_mut(parent).unwrap() {
            Value::Object(fields) if value.is_null() => drop(fields.remove(field)),
            Value::Array(items) => items[field.parse::<usize>().unwrap()] = value.clone(),
            parent => parent[field] = value.clone(),
        }
        load(&config).unwrap_err().to_string()
    }

    #[test]
    fn witness_port_has_a_default_except_on_localhost() {
        let mut config = load(&valid()).unwrap();
        for (advertise, configured, expected) in [
            ("10.0.0.1:7001", None, Some(7103)),
            ("10.0.0.1:7001", Some(0), None),
            ("127.0.0.1:7001", None, None),
            ("[::1]:7001", None, None),
            ("127.0.0.1:7001", Some(9000), Some(9000)),
        ] {
            (config.advertise, config.witness_port) = (advertise.parse().unwrap(), configured);
            assert_eq!(config.effective_witness_port(), expected, "{advertise}");
        }
    }

    #[test]
    fn error_names_the_invalid_field_its_value_and_the_allowed_values() {
        let member = json!({"id": 1, "name": "c1", "addr": "127.0.0.1:7001"});
        for (pointer, value, expected) in [
            ("/witness_port", json!(7001), "witness_port is 7001, as in listen"),
            ("/leader", json!(true), "unknown field `leader`"),
            ("/cluster_id", Value::Null, "missing field `cluster_id`"),
            (
                "/cluster_id",
                json!("Dev"),
                "cluster_id is \"Dev\", expected 1 to 63",
            ),
            (
                "/members",
                json!([member, member]),
                "members has 2 controllers, expected 1, 3 or 5",
            ),
            ("/members/2/id", json!(2), "members[2] is 2, c3"),
            ("/members/0/id", json!(0), "members[0] is 0, c1"),
            (
                "/members/1/addr",
                json!("0.0.0.0:7002"),
                "members[1].addr is 0.0.0.0:7002, expected",
            ),
            (
                "/id",
                json!(9),
                "id is 9, expected one of the ids in members: {1, 2, 3}",
            ),
            (
                "/name",
                json!("c2"),
                "name is \"c2\", but id 1 in members is \"c1\"",
            ),
            (
                "/advertise",
                json!("127.0.0.1:9"),
                "advertise is 127.0.0.1:9, but members has 127.0.0.1:7001",
            ),
            (
                "/api_cert",
                json!("web.pem"),
                "api_key is missing, expected the key of api_cert",
            ),
            (
                "/api_listen",
                json!("127.0.0.1:7001"),
                "api_listen is 127.0.0.1:7001, as listen is",
            ),
            (
                "/raft",
                json!({"election_min_ms": 100}),
                "raft.election_min_ms is 100, expected at least 3 times",
            ),
            (
                "/raft",
                json!({"election_max_ms": 900}),
                "raft.election_max_ms is 900, expected more than",
            ),
            (
                "/raft",
                json!({"snapshot_every": 0}),
                "raft.snapshot_every is 0, expected at least 1",
            ),
        ] {
            let refused = refusal(pointer, &value);
            assert!(
                refused.contains(expected),
                "{refused:?} does not contain {expected:?}"
            );
        }
    }
}
