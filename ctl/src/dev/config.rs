//! What the programs of a development cluster start with: the CA and its identities, the daemons' configurations, ctl's context.
//!
//! Every step can be repeated and mends what is missing, so an interrupted `up` is finished by the next.

use std::path::Path;

use drover_pki::{ClusterCa, IdentityKind, TlsFiles};
use drover_proto::ApiError;
use serde_json::{Value, json};

use super::folder::{Folder, Node, Pools, make_dir, write_json};
use super::memory::mem_total_mib;
use super::{emulated, network};
use crate::commands::pool;
use crate::failure::Result;

/// A host of a development cluster offers this share of the machine's memory to guests.
const MEMORY_SHARE: u64 = 4;
/// … and at least this much, MiB.
const MEMORY_MIB_MIN: u64 = 512;
/// An emulated processor encrypts one or two megabytes a second: no guest could be moved within the usual tenth of a second, and some write to 16 MiB.
const EMULATED_MAX_DOWNTIME_MS: u32 = 20_000;
/// Limit there for each step of a migration: the target's start, a stall, the switchover.
const EMULATED_STEP_TIMEOUT_MS: u32 = 60_000;
/// Agents and guests share one emulated processor. On a busy machine, a migration delays heartbeats beyond the default lease.
const EMULATED_LEASE_MS: u32 = 30_000;
/// Fewer heartbeats leave more of that processor to the guests.
const EMULATED_HEARTBEAT_MS: u32 = 2_000;
/// This machine as an emulated one reaches it.
pub const GATEWAY: &str = "10.0.2.2";

impl Folder {
    /// Makes what is missing: CA, identities, configurations, the context.
    pub fn prepare(&self, vmm: &Path) -> Result<()> {
        make_dir(&self.images())?;
        for (name, folder) in self.pools() {
            let folder = self.root.join(folder);
            make_dir(&folder)?;
            pool::init(&folder, &name, &self.plan.cluster_id)?;
        }
        let ca = self.ca()?;
        for (at, node) in self.plan.controllers.iter().enumerate() {
            let tls = self.identity(&ca, &node.name, IdentityKind::Controller, &node.name)?;
            write_json(
                &self.member_dir(&node.name).join("config.json"),
                &self.controller_config(node, at, &tls),
            )?;
        }
        let machine_mib = if self.plan.emulated {
            emulated::memory_mib()?
        } else {
            mem_total_mib()?
        };
        let memory_mib = (machine_mib / MEMORY_SHARE).max(MEMORY_MIB_MIN);
        for (node, witness_port) in self.plan.hosts.iter().zip(&self.plan.witness_ports) {
            let tls = self.identity(&ca, &node.name, IdentityKind::Host, &node.name)?;
            let mut config = self.agent_config(node, vmm, &tls, memory_mib);
            config["witness_port"] = json!(witness_port);
            write_json(&self.member_dir(&node.name).join("config.json"), &config)?;
        }
        let tls = self.identity(&ca, "client", IdentityKind::User, "admin")?;
        let inside = |path: &Path| Path::new("client").join(path.file_name().unwrap_or_default());
        let context = json!({
            "cluster_id": self.plan.cluster_id,
            "controllers": self.plan.controllers.iter().map(Node::addr).collect::<Vec<_>>(),
            "tls": TlsFiles {
                ca: inside(&tls.ca),
                cert: inside(&tls.cert),
                key: inside(&tls.key),
            },
        });
        write_json(&self.context_file(), &context)
    }

    fn ca(&self) -> Result<ClusterCa> {
        let dir = self.root.join("pki");
        if dir.join("ca.pem").exists() && dir.join("ca.key").exists() {
            return Ok(ClusterCa::load(&dir).map_err(ApiError::from)?);
        }
        make_dir(&dir)?;
        let ca = ClusterCa::create(&self.plan.cluster_id).map_err(ApiError::from)?;
        ca.save(&dir).map_err(ApiError::from)?;
        Ok(ca)
    }

    /// The identity `name` in the subfolder `sub`, issued when any of its files is missing.
    fn identity(&self, ca: &ClusterCa, sub: &str, role: IdentityKind, name: &str) -> Result<TlsFiles> {
        let dir = self.root.join(sub);
        make_dir(&dir)?;
        let files = TlsFiles {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        };
        if files.ca.exists() && files.cert.exists() && files.key.exists() {
            return Ok(files);
        }
        Ok(ca.issue_to(&dir, role, name).map_err(ApiError::from)?)
    }

    fn controller_config(&self, node: &Node, at: usize, tls: &TlsFiles) -> Value {
        let members: Vec<_> = self
            .plan
            .controllers
            .iter()
            .zip(1_u64..)
            .map(|(member, id)| json!({ "id": id, "name": member.name, "addr": member.addr() }))
            .collect();
        let mut config = json!({
            "cluster_id": self.plan.cluster_id,
            "id": at + 1,
            "name": node.name,
            "data_dir": "data",
            "api_listen": self.api_addr(at),
            "trusted_proxies": ["127.0.0.1"],
            "listen": node.addr(),
            "advertise": node.addr(),
            "members": members,
            "tls": beside(tls),
        });
        if let Some(port) = self.plan.controller_witness_ports.get(at) {
            config["witness_port"] = json!(port);
        }
        if self.plan.emulated {
            config["settings"] = json!({
                "max_downtime_ms": EMULATED_MAX_DOWNTIME_MS,
                "prepare_timeout_ms": EMULATED_STEP_TIMEOUT_MS,
                "stall_timeout_ms": EMULATED_STEP_TIMEOUT_MS,
                "switchover_timeout_ms": EMULATED_STEP_TIMEOUT_MS,
                "lease_ms": EMULATED_LEASE_MS,
                "heartbeat_ms": EMULATED_HEARTBEAT_MS,
            });
        }
        config
    }

    fn agent_config(&self, node: &Node, vmm: &Path, tls: &TlsFiles, memory_mib: u64) -> Value {
        // From an emulated machine the controllers are reached at its gateway, and ports lead in to its own address.
        let (listen, controllers) = if self.plan.emulated {
            ("0.0.0.0", GATEWAY)
        } else {
            ("127.0.0.1", "127.0.0.1")
        };
        let at = |ip: &str, port: u16| format!("{ip}:{port}");
        let mut config = json!({
            "cluster_id": self.plan.cluster_id,
            "name": node.name,
            "data_dir": "data",
            "listen": at(listen, node.port),
            "advertise": node.addr(),
            "migration_ip": "127.0.0.1",
            "controllers": self.plan.controllers.iter().map(|member| at(controllers, member.port)).collect::<Vec<_>>(),
            "images_dir": "../images",
            "vmm": vmm,
            "tls": beside(tls),
            "memory_mib": memory_mib,
            "pools": {},
        });
        if self.plan.pools != Pools::Local {
            config["pools"]["default"] = json!("../pool");
        }
        if self.plan.pools != Pools::Shared {
            config["local_pool"] = json!("pool");
        }
        if network::is_possible(self.plan.emulated) {
            config["networks"] =
                json!({ "bridges": { network::NETWORK: { "bridge": network::bridge(self) } } });
        }
        config
    }
}

/// The files' names alone: configurations name what lies beside them.
fn beside(tls: &TlsFiles) -> Value {
    let name = |path: &Path| {
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    json!({ "ca": name(&tls.ca), "cert": name(&tls.cert), "key": name(&tls.key) })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::context::{Context, Identity};

    fn read(path: &Path) -> Value {
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    #[test]
    fn a_mixed_cluster_has_both_kinds_of_pools() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(dir.path(), false, Pools::Mixed).unwrap();
        folder.prepare(Path::new("/vmm")).unwrap();
        let agent = read(&folder.member_dir("host2").join("config.json"));
        assert_eq!(agent["pools"], json!({ "default": "../pool" }));
        assert_eq!(agent["local_pool"], "pool");
        assert!(folder.root.join("pool").is_dir() && folder.root.join("host2/pool").is_dir());
    }

    #[test]
    fn the_files_are_made_once_and_name_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(dir.path(), false, Pools::Shared).unwrap();
        folder.prepare(Path::new("/usr/bin/drover-vmm")).unwrap();
        let key = fs::read(folder.member_dir("c1").join("c1.key")).unwrap();
        folder.prepare(Path::new("/opt/drover-vmm")).unwrap();
        assert_eq!(fs::read(folder.member_dir("c1").join("c1.key")).unwrap(), key);

        let controller = read(&folder.member_dir("c2").join("config.json"));
        assert_eq!(
            (&controller["id"], &controller["name"]),
            (&json!(2), &json!("c2"))
        );
        assert_eq!(controller["listen"], folder.plan.controllers[1].addr());
        assert_eq!(controller["api_listen"], folder.api_addr(1).unwrap());
        assert_eq!(controller["members"].as_array().map(Vec::len), Some(3));
        assert_eq!(controller["tls"]["key"], "c2.key");

        let agent = read(&folder.member_dir("host3").join("config.json"));
        assert_eq!(agent["vmm"], "/opt/drover-vmm");
        assert_eq!(agent["images_dir"], "../images");
        assert_eq!(agent["pools"]["default"], "../pool");
        assert!(folder.root.join("pool").is_dir());
        assert_eq!(agent["controllers"].as_array().map(Vec::len), Some(3));
        assert!(agent["memory_mib"].as_u64().unwrap() >= MEMORY_MIB_MIN);

        let context = Context::load(&folder.context_file(), None).unwrap();
        let Identity::Certificate { cluster_id, tls } = context.identity else {
            panic!("{context:?}");
        };
        assert_eq!(cluster_id, folder.plan.cluster_id);
        assert!(tls.key.exists());
        drover_pki::Credentials::load(&tls, &cluster_id).unwrap();
    }
}
