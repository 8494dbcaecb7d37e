//! The agent's configuration: a JSON file. Unknown fields are refused, relative paths are relative to the file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use drover_pki::TlsFiles;
use drover_proto::pool_mark::{LOCAL_KIND, local_pool_name};
use serde::Deserialize;

use crate::host::firmware;
use crate::network::config::NetworksConfig;
use crate::vmm::id::is_name;
use crate::vmm::sandbox::{self, SandboxMode};

/// Maximum number of controllers in the configuration.
const CONTROLLERS_MAX: usize = 16;
/// Maximum number of pools on a host.
const POOLS_MAX: usize = 64;
/// Maximum size of the configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The configuration of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster that this host belongs to.
    pub cluster_id: String,
    /// The host's name, as in its certificate.
    pub name: String,
    /// The folder for markers, VMM folders and logs.
    pub data_dir: PathBuf,
    /// The listen address of the Agent service; port 0 lets the kernel choose.
    pub listen: SocketAddr,
    /// The address at which controllers reach this agent; port 0 means the port of `listen`.
    pub advertise: SocketAddr,
    /// The port of the keeper's `Witness` service; 0 lets the kernel choose. Default: the port of `listen` plus 1.
    #[serde(default)]
    pub witness_port: Option<u16>,
    /// The host's address on a second network link, with the same ports; absent if the host has only one link.
    #[serde(default)]
    pub second_ip: Option<IpAddr>,
    /// The address on which incoming VMMs listen for migrations.
    pub migration_ip: IpAddr,
    /// The controllers' addresses.
    pub controllers: Vec<SocketAddr>,
    /// The folder with images, such as kernels and initial RAM disks.
    pub images_dir: PathBuf,
    /// The folders in which OVMF and SeaBIOS are searched; by default those of the distributions' packages.
    #[serde(default = "firmware::default_dirs")]
    pub firmware_dirs: Vec<PathBuf>,
    /// The VMM program.
    pub vmm: PathBuf,
    /// The host's certificate and key.
    pub tls: TlsFiles,
    /// Memory for guests, MiB; determined automatically if absent.
    #[serde(default)]
    pub memory_mib: Option<u64>,
    /// Number of CPUs; determined automatically if absent.
    #[serde(default)]
    pub cpus: Option<u32>,
    /// Use huge pages for guest memory if the kernel allows it.
    #[serde(default = "yes")]
    pub huge_pages: bool,
    /// Keep each VM that fits into one NUMA node on that node.
    #[serde(default = "yes")]
    pub numa: bool,
    /// Accept VMs by post-copy if the kernel allows it.
    #[serde(default = "yes")]
    pub post_copy: bool,
    /// The folders of the pools, by name, on storage that all hosts with the pool share.
    #[serde(default)]
    pub pools: BTreeMap<String, PathBuf>,
    /// The folder of this host's own pool. Loading adds it to `pools`, under [`Config::local_pool_name`].
    #[serde(default)]
    pub local_pool: Option<PathBuf>,
    /// The folders of further pools of this host, by kind, such as `nvme`. Loading adds each to `pools` as KIND-HOST.
    #[serde(default)]
    pub local_pools: BTreeMap<String, PathBuf>,
    /// Allow volumes on NBD exports, which this host must be able to reach.
    #[serde(default = "yes")]
    pub exports: bool,
    /// The networks that this host offers.
    #[serde(default)]
    pub networks: NetworksConfig,
    /// How strictly VMMs are sandboxed.
    #[serde(default)]
    pub sandbox: SandboxMode,
    /// The user as which VMMs run if the agent is root; by default `drover-vmm`, or an unnamed user id.
    #[serde(default)]
    pub vmm_user: Option<String>,
    /// The socket of the update service. It has no default, so that a development cluster never updates or reboots its machine.
    #[serde(default)]
    pub update_socket: Option<PathBuf>,
}

fn yes() -> bool {
    true
}

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("{path}: cannot read the configuration")]
    Read {
        /// The configuration file.
        path: PathBuf,
        /// The error.
        #[source]
        source: std::io::Error,
    },
    /// Invalid JSON, or a field that is missing, unknown or of the wrong type.
    #[error("{path}: {cause}")]
    Form {
        /// The configuration file.
        path: PathBuf,
        /// The error with its position.
        cause: serde_json::Error,
    },
    /// A field has an invalid value.
    #[error("{path}: {field}: {problem}")]
    Value {
        /// The configuration file.
        path: PathBuf,
        /// The name of the invalid field.
        field: &'static str,
        /// A description of the invalid value and of the expected one.
        problem: String,
    },
}

impl Config {
    /// Reads and checks the file at `path`.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let unreadable = |source| ConfigError::Read {
            path: path.to_owned(),
            source,
        };
        let invalid = |field, problem| ConfigError::Value {
            path: path.to_owned(),
            field,
            problem,
        };
        let bytes = std::fs::metadata(path).map_err(unreadable)?.len();
        if bytes > FILE_BYTES_MAX {
            let problem = format!("must have at most {FILE_BYTES_MAX} bytes, got {bytes}");
            return Err(invalid("file", problem));
        }
        let text = drover_text::read(path).map_err(unreadable)?;
        // VMMs run in their own folders, so all paths must be absolute.
        let path_full = std::path::absolute(path).map_err(unreadable)?;
        let base = path_full.parent().unwrap_or(Path::new("/"));
        let mut config: Config = drover_text::from_json(&text).map_err(|cause| ConfigError::Form {
            path: path.to_owned(),
            cause,
        })?;
        // The names of the local pools contain the host's, so check that first.
        if !is_name(&config.name) {
            let name = &config.name;
            let problem = format!("invalid name {name:?}, expected 1 to 63 characters of a-z, 0-9 and -");
            return Err(invalid("name", problem));
        }
        for field in [&mut config.data_dir, &mut config.images_dir, &mut config.vmm] {
            *field = base.join(&field);
        }
        if let Some((name, folder)) = config.local_pool_name().zip(config.local_pool.clone())
            && (!is_name(&name) || config.pools.insert(name.clone(), folder).is_some())
        {
            let problem =
                format!("its name {name:?} must have at most 63 characters, and must not be in `pools`");
            return Err(invalid("local_pool", problem));
        }
        config
            .add_local_pools()
            .map_err(|problem| invalid("local_pools", problem))?;
        for folder in config.pools.values_mut().chain(&mut config.firmware_dirs) {
            *folder = base.join(&folder);
        }
        config.update_socket = config.update_socket.map(|socket| base.join(socket));
        config.tls = config.tls.resolve(base);
        config
            .check()
            .map_err(|(field, problem)| invalid(field, problem))?;
        Ok(config)
    }

    /// The name of this host's own pool, if it has one.
    pub fn local_pool_name(&self) -> Option<String> {
        self.local_pool.as_ref().map(|_| local_pool_name(&self.name))
    }

    /// The names of the pools in `local_pools`, in the order of their kinds.
    pub(crate) fn more_local_pool_names(&self) -> Vec<String> {
        let kinds = self.local_pools.keys();
        kinds.map(|kind| format!("{kind}-{}", self.name)).collect()
    }

    fn add_local_pools(&mut self) -> Result<(), String> {
        let names = self.more_local_pool_names();
        for ((kind, folder), name) in self.local_pools.iter().zip(names) {
            if !is_name(kind) || kind.contains('-') || kind == LOCAL_KIND {
                return Err(format!(
                    "invalid kind {kind:?}, expected characters of a-z and 0-9; for the kind {LOCAL_KIND:?} use `local_pool`"
                ));
            }
            if !is_name(&name) || self.pools.insert(name.clone(), folder.clone()).is_some() {
                return Err(format!(
                    "the name {name:?} must have at most 63 characters, and must not be in `pools`"
                ));
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), (&'static str, String)> {
        if self.controllers.is_empty() || self.controllers.len() > CONTROLLERS_MAX {
            let problem = format!(
                "must have 1 to {CONTROLLERS_MAX} addresses, got {}",
                self.controllers.len()
            );
            return Err(("controllers", problem));
        }
        if self.controllers.iter().collect::<BTreeSet<_>>().len() != self.controllers.len() {
            return Err(("controllers", "contains an address twice".to_owned()));
        }
        if self.advertise.ip().is_unspecified() {
            let problem = format!("{} is not an address that controllers can reach", self.advertise);
            return Err(("advertise", problem));
        }
        if let Some(port) = self
            .witness_port
            .filter(|port| *port != 0 && *port == self.listen.port())
        {
            return Err((
                "witness_port",
                format!("{port} is the port of `listen`; choose another"),
            ));
        }
        if let Some(ip) = self.second_ip
            && let Err(expected) = drover_pki::check_second_ip(self.advertise.ip(), ip)
        {
            return Err(("second_ip", format!("got {ip}, {expected}")));
        }
        if self.migration_ip.is_unspecified() {
            let problem = format!(
                "{} is not an address that other hosts can reach",
                self.migration_ip
            );
            return Err(("migration_ip", problem));
        }
        if self.memory_mib == Some(0) {
            return Err((
                "memory_mib",
                "must be at least 1, got 0; omit it to use the host's memory".to_owned(),
            ));
        }
        if self.cpus == Some(0) {
            return Err((
                "cpus",
                "must be at least 1, got 0; omit it to use all CPUs".to_owned(),
            ));
        }
        if self.pools.len() > POOLS_MAX {
            let problem = format!("must have at most {POOLS_MAX} pools, got {}", self.pools.len());
            return Err(("pools", problem));
        }
        if let Some(name) = self.pools.keys().find(|name| !is_name(name)) {
            let problem = format!("invalid name {name:?}, expected 1 to 63 characters of a-z, 0-9 and -");
            return Err(("pools", problem));
        }
        let user = sandbox::user(self.vmm_user.as_deref());
        user.map_err(|problem| {
            (
                "vmm_user",
                format!("{problem}; use a dedicated user, for example one created with useradd --system"),
            )
        })?;
        self.networks.check().map_err(|problem| ("networks", problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> serde_json::Value {
        serde_json::json!({
            "cluster_id": "dev-1", "name": "host1", "data_dir": "data", "listen": "127.0.0.1:0",
            "advertise": "127.0.0.1:0", "migration_ip": "127.0.0.1", "controllers": ["127.0.0.1:7001"],
            "images_dir": "/images", "vmm": "bin/drover-vmm",
            "tls": {"ca": "ca.pem", "cert": "host1.pem", "key": "host1.key"}
        })
    }

    #[test]
    fn local_pools_are_named_after_their_kind_and_host() {
        let mut value = sample();
        value["local_pools"] = serde_json::json!({"nvme": "/mnt/nvme"});
        assert_eq!(read(&value).unwrap().pools["nvme-host1"], Path::new("/mnt/nvme"));
        value["local_pools"] = serde_json::json!({"fast-ssd": "/mnt/ssd"});
        assert!(read(&value).unwrap_err().contains("invalid kind \"fast-ssd\""));
    }

    #[test]
    fn an_invalid_host_name_is_not_blamed_on_the_local_pool() {
        let mut value = sample();
        value["name"] = "Host_1".into();
        value["local_pool"] = "pool".into();
        let error = read(&value).unwrap_err();
        assert!(error.contains("name: invalid name \"Host_1\""), "{error}");
    }

    fn read(value: &serde_json::Value) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.json");
        std::fs::write(&path, value.to_string()).unwrap();
        Config::read(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn relative_paths_are_taken_from_the_files_folder() {
        let mut sample = sample();
        sample["pools"] = serde_json::json!({"default": "pool", "san": "/san"});
        assert_eq!(read(&sample).unwrap().firmware_dirs, firmware::default_dirs());
        sample["firmware_dirs"] = serde_json::json!(["firmware"]);
        let config = read(&sample).unwrap();
        assert_eq!(config.firmware_dirs, [config.data_dir.with_file_name("firmware")]);
        assert_eq!(config.pools["default"].parent(), config.data_dir.parent());
        assert_eq!(config.pools["san"], Path::new("/san"));
        assert!(config.data_dir.is_absolute() && config.data_dir.ends_with("data"));
        assert!(config.vmm.ends_with("bin/drover-vmm"));
        assert_eq!(config.images_dir, Path::new("/images"));
        assert_eq!(config.tls.key.parent(), config.data_dir.parent());
        assert_eq!(config.memory_mib, None);
        assert_eq!(
            config.sandbox,
            SandboxMode::BestEffort,
            "whoever says nothing has it"
        );
    }

    #[test]
    fn error_names_the_invalid_field_and_value() {
        let cases = [
            (
                "controllers",
                serde_json::json!([]),
                "controllers: must have 1 to 16 addresses, got 0",
            ),
            (
                "controllers",
                serde_json::json!(["127.0.0.1:1", "127.0.0.1:1"]),
                "contains an address twice",
            ),
            (
                "advertise",
                serde_json::json!("0.0.0.0:1"),
                "advertise: 0.0.0.0:1",
            ),
            ("migration_ip", serde_json::json!("::"), "migration_ip: ::"),
            (
                "memory_mib",
                serde_json::json!(0),
                "memory_mib: must be at least 1",
            ),
            ("cpus", serde_json::json!(0), "cpus: must be at least 1"),
            (
                "pools",
                serde_json::json!({"../x": "/x"}),
                "pools: invalid name \"../x\"",
            ),
            (
                "networks",
                serde_json::json!({"bridges": {"Lan": {}}}),
                "networks: \"Lan\"",
            ),
            (
                "networks",
                serde_json::json!({"bridges": {"lan": {"bridge": "br0", "uplink": "eth1"}}}),
                "not both",
            ),
            (
                "networks",
                serde_json::json!({"bridges": {"a": {"uplink": "eth1"}, "b": {"uplink": "eth1"}}}),
                "uplink eth1 stands twice",
            ),
            (
                "networks",
                serde_json::json!({"bridges": {"lan": {"bridge": "a/b"}}}),
                "no interface",
            ),
            (
                "networks",
                serde_json::json!({"vxlan": {"address": "0.0.0.0"}}),
                "vxlan.address: 0.0.0.0",
            ),
            ("listen", serde_json::json!("nowhere"), "invalid socket address"),
            ("sandbox", serde_json::json!("strict"), "unknown variant `strict`"),
            ("colour", serde_json::json!("red"), "unknown field `colour`"),
        ];
        for (field, value, expected) in cases {
            let mut config = sample();
            config[field] = value;
            let error = read(&config).unwrap_err();
            assert!(error.contains(expected), "{field}: {error}");
        }
        let mut config = sample();
        config.as_object_mut().unwrap().remove("vmm");
        assert!(read(&config).unwrap_err().contains("missing field `vmm`"));
        assert!(
            Config::read(Path::new("/nowhere/agent.json"))
                .unwrap_err()
                .to_string()
                .contains("/nowhere/agent.json")
        );
    }
}
