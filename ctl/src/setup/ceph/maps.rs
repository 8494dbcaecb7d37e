//! The parts of Ceph's maps that the set-up needs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use drover_proto::v1::{CephDaemon, CephPhase};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::tools::{self, conflict};
use crate::failure::Result;
use crate::setup::machine::unfit;

#[derive(Deserialize)]
pub struct MonitorMap {
    pub mons: Vec<Monitor>,
}

#[derive(Deserialize)]
pub struct Monitor {
    pub name: String,
    public_addr: String,
}

#[derive(Deserialize)]
pub struct OsdMap {
    pub osds: Vec<Osd>,
    pub pools: Vec<Pool>,
}

#[derive(Default, Deserialize)]
pub struct Osd {
    #[serde(rename = "osd")]
    pub number: u32,
    pub uuid: String,
    pub up: u8,
    /// Epoch of the last start. 0: the OSD has never started, and so has no data.
    pub up_from: u64,
    pub public_addr: String,
}

#[derive(Deserialize)]
pub struct Pool {
    pub pool_name: String,
    pub size: usize,
    pub min_size: usize,
    pub pg_num_target: usize,
    pub application_metadata: BTreeMap<String, Value>,
}

impl MonitorMap {
    pub fn read(fsid: &str) -> Result<Self> {
        dump("mon", fsid)
    }
}

impl Monitor {
    pub fn address(&self) -> Option<IpAddr> {
        ip_of(&self.public_addr)
    }
}

impl OsdMap {
    pub fn read(fsid: &str) -> Result<Self> {
        dump("osd", fsid)
    }
}

impl Osd {
    /// The entry that the cluster's record implies.
    pub fn recorded(record: &CephDaemon) -> Option<Self> {
        Some(Self {
            number: record.osd?,
            uuid: record.id.clone(),
            up_from: u64::from(record.phase() != CephPhase::Joining),
            ..Self::default()
        })
    }

    /// Whether the OSD is up at another address than `own`.
    pub fn runs_elsewhere(&self, own: IpAddr) -> bool {
        self.up != 0 && ip_of(&self.public_addr) != Some(own)
    }
}

/// Parses `IP:PORT/NONCE`.
fn ip_of(addr: &str) -> Option<IpAddr> {
    let (addr, _) = addr.split_once('/')?;
    Some(addr.parse::<SocketAddr>().ok()?.ip())
}

fn dump<T: DeserializeOwned>(kind: &str, fsid: &str) -> Result<T> {
    let text = tools::ceph(&[kind, "dump", "--format", "json"], "")?;
    // Ceph 18 can print a pool's balance scores as `inf`, which is not JSON.
    let map: Value = serde_json::from_str(&text.replace(":inf", ":null"))
        .map_err(|error| unfit(format!("ceph {kind} dump: {error}")))?;
    parse(&map, fsid)
}

/// Reads a map, which must be of the Ceph `fsid`.
pub fn parse<T: DeserializeOwned>(map: &Value, fsid: &str) -> Result<T> {
    if map["fsid"] != fsid {
        return Err(conflict(format!(
            "a monitor of Ceph {} answers instead of one of {fsid}; stop it, and move its folder out of /var/lib/ceph/mon",
            map["fsid"]
        )));
    }
    T::deserialize(map).map_err(|error| {
        unfit(format!(
            "cannot read Ceph's map: {error}; Ceph 16 or newer is needed"
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_complete_map_of_this_ceph_is_accepted() {
        let osd = json!({"osd": 2, "uuid": "u", "up": 1, "up_from": 5, "public_addr": "[fd00::3]:6801/2175"});
        let mut map = json!({"fsid": "a", "pools": [], "osds": [osd]});
        let osds = parse::<OsdMap>(&map, "a").unwrap().osds;
        assert_eq!(
            ["fd00::3", "fd00::4"].map(|ip| osds[0].runs_elsewhere(ip.parse().unwrap())),
            [false, true]
        );
        assert!(parse::<OsdMap>(&map, "b").is_err());
        map["osds"][0].as_object_mut().unwrap().remove("up_from");
        assert!(parse::<OsdMap>(&map, "a").is_err());
    }
}
