//! A disk's throughput on the managed Ceph with and without encryption, in turns.
//!
//! `rbd bench` uses librbd as a disk process does. Without a VMM's overhead, the cipher has its largest share.

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::storage_site::{NODES, Site};
use serde_json::{Map, Value, json};

use crate::table::spread;

const SET_MODE: &str = include_str!("set-mode.sh");
const BENCH: &str = "rbd bench drover/bench --rbd_cache=false --io-threads 16";
const FILL: &str = "--io-type write --io-size 1M --io-total 256M";
/// The loads' names and options. Each takes a few seconds.
const LOADS: [(&str, &str); 3] = [
    ("write-1M", FILL),
    ("read-1M", "--io-type read --io-size 1M --io-total 2G"),
    (
        "write-4K",
        "--io-type write --io-size 4K --io-pattern rand --io-total 8M",
    ),
];

/// Restarts all OSDs, and checks on the network that the setting has its effect.
fn set_encryption(site: &Site, is_on: bool) -> Result<()> {
    // The agents' disk processes may insist on encryption.
    let mode = if is_on { "secure" } else { "crc secure" };
    site.on_all(&format!("mode='{mode}'\n{SET_MODE}"));
    for node in NODES {
        site.on(node)
            .await_json("ceph daemon /run/ceph/ceph-osd.*.asok status", |osd| {
                osd["state"] == "active"
            });
    }
    site.await_writes();
    site.admin()
        .retry(r"ceph pg stat | grep -E '^([0-9]+) pgs: \1 active\+clean;'");
    let markers = site.count_markers();
    ensure!(
        is_on == (markers == 0),
        "with the mode {mode:?}, {markers} markers have crossed the network"
    );
    Ok(())
}

/// The rate in the last line of `rbd bench`, such as `elapsed: 2   ops: 256   ops/sec: 97.3   bytes/sec: 97 MiB/s`.
fn requests_per_s(said: &str) -> Option<f64> {
    let (_, rest) = said.rsplit_once("ops/sec:")?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Requests a second for each of [`LOADS`].
fn measure(site: &Site, is_encrypted: bool) -> Result<Vec<f64>> {
    set_encryption(site, is_encrypted)?;
    let rate = |(_, options): (&str, &str)| {
        let said = site.admin().run(&format!("{BENCH} {options}"));
        requests_per_s(&said).with_context(|| format!("rbd bench has printed no rate: {said}"))
    };
    LOADS.into_iter().map(rate).collect()
}

/// The rates of `pairs` pairs of runs, and their ratios: below 1, encryption is slower.
pub fn compare(site: &Site, pairs: u32) -> Result<Value> {
    site.admin()
        .run(&format!("rbd create --size 256M drover/bench; {BENCH} {FILL}"));
    let (mut plaintext, mut encrypted) = (Vec::new(), Vec::new());
    for pair in 0..pairs {
        for is_encrypted in [pair % 2 == 0, pair % 2 == 1] {
            let runs = if is_encrypted {
                &mut encrypted
            } else {
                &mut plaintext
            };
            runs.push(measure(site, is_encrypted)?);
        }
    }
    let mut figures = Map::new();
    for (index, (name, _)) in LOADS.into_iter().enumerate() {
        let of = |runs: &[Vec<f64>]| runs.iter().map(|rates| rates[index]).collect::<Vec<_>>();
        let (without, with) = (of(&plaintext), of(&encrypted));
        let ratios: Vec<f64> = with.iter().zip(&without).map(|(a, b)| a / b).collect();
        let load = json!({
            "plaintext_requests_per_s": without,
            "encrypted_requests_per_s": with,
            "ratio": spread(&ratios, 2),
        });
        figures.insert(name.to_owned(), load);
    }
    Ok(Value::Object(figures))
}
