//! The benchmarks themselves work: one pair of runs each, with the daemons that the cluster tests use.

#![allow(clippy::unwrap_used, reason = "a test may, its helpers too")]

#[path = "../../../lib/probe/tests/common/qemu_program.rs"]
mod qemu_program;

use std::path::{Path, PathBuf};
use std::process::Command;

use drover_capabilities::{Capability, require};
use serde_json::Value;
use tempfile::TempDir;

const SLOW_STORAGE: [Capability; 3] = [Capability::Fuse, Capability::LoopDevice, Capability::Xfs];

/// What a benchmark said and wrote.
struct Done {
    table: String,
    json: Value,
    dir: TempDir,
}

/// Runs the benchmark `words`. `None` if the test is skipped.
fn bench(words: &[&str]) -> Option<Done> {
    if !require(&[
        Capability::Kvm,
        Capability::Namespaces,
        Capability::Tun,
        Capability::Ip,
        Capability::Nft,
        Capability::Qemu,
    ]) {
        return None;
    }
    Some(run(words))
}

fn run(words: &[&str]) -> Done {
    let program = Path::new(env!("CARGO_BIN_EXE_drover-bench"));
    let target: PathBuf = program
        .ancestors()
        .nth(2)
        .expect("it is in a profile's folder of the target folder")
        .into();
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("bench.json");
    let output = Command::new(program)
        .args(words)
        .arg("--binaries")
        .arg(target.join("chaos-bin"))
        .arg("--probe")
        .arg(target.join("guest/probe"))
        .arg("--json")
        .arg(&json)
        .envs(qemu_program::environment())
        .current_dir(&dir)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    Done {
        table: String::from_utf8_lossy(&output.stdout).into_owned(),
        json: serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap(),
        dir,
    }
}

/// Both sides have each figure of the row, which is the first, in their medians, and the ratio of it.
fn assert_has(done: &Done, row: &str, figures: &[&str]) {
    assert!(done.table.contains(&format!("| {row}")), "{}", done.table);
    let found = &done.json["rows"][0];
    assert_eq!(found["name"], row);
    for side in ["ours", "qemu", "ratio"] {
        for figure in figures {
            let value = found[side][figure].as_f64().unwrap_or(0.0);
            assert!(value > 0.0, "{side} {figure}: {found:#}");
        }
    }
    assert_eq!(found["runs"].as_array().map(Vec::len), Some(2), "{found:#}");
}

/// The first workload was raced against the configuration with the shortest median trial, and the table names it.
fn assert_raced_the_fastest_trial(done: &Done) {
    let peer = &done.json["workloads"][0]["peer"];
    let trials = peer["trials"].as_array().unwrap().iter();
    let fastest = peer["configuration"].as_str().unwrap();
    let own = trials.clone().filter(|trial| trial["configuration"] == fastest);
    assert_eq!(own.count(), 3, "{peer:#}");
    let median_ms = |name: &Value| {
        let own = trials.clone().filter(|trial| trial["configuration"] == *name);
        let mut totals: Vec<f64> = own.filter_map(|trial| trial["total_ms"].as_f64()).collect();
        totals.sort_by(f64::total_cmp);
        totals.get(1).copied().unwrap_or(f64::INFINITY)
    };
    let best_ms = median_ms(&peer["configuration"]);
    for trial in trials.clone() {
        assert!(best_ms <= median_ms(&trial["configuration"]), "{peer:#}");
    }
    assert!(done.table.contains(&format!(" {fastest} |")), "{}", done.table);
    assert!(peer["version"].is_string(), "{peer:#}");
}

#[test]
fn one_pair_of_a_small_guest_gives_figures_a_table_and_a_picture() {
    let words = [
        "migration",
        "--only",
        "smoke",
        "--pairs",
        "1",
        "--pictures",
        "pictures",
    ];
    let Some(done) = bench(&words) else {
        return;
    };
    assert!(done.table.contains("| smoke"), "{}", done.table);
    let smoke = &done.json["workloads"][0];
    for side in ["ours", "qemu"] {
        for figure in ["total_ms", "blackout_ms", "guest_gap_ms", "bytes", "cpu_s"] {
            let value = smoke[side][figure].as_f64().unwrap_or(-1.0);
            assert!(value >= 0.0, "{side} {figure}: {smoke:#}");
        }
        // What the guest owns does not compress and was all sent.
        assert!(smoke[side]["bytes"].as_f64() > Some(16e6), "{smoke:#}");
    }
    assert!(smoke["copy"]["mib_per_s"].as_f64() > Some(0.0), "{smoke:#}");
    assert_eq!(smoke["runs"].as_array().map(Vec::len), Some(4), "{smoke:#}");
    assert_eq!(smoke["runs"][3]["side"], "qemu_short");
    assert!(done.table.contains("QEMU, 15 ms |"), "{}", done.table);
    assert_raced_the_fastest_trial(&done);
    for figure in ["total", "guest_gap", "cpu"] {
        assert!(smoke["ratio"][figure].as_f64() > Some(0.0), "{figure}: {smoke:#}");
        assert!(done.json["geometric_mean"][figure].is_f64(), "{figure}");
    }
    let chart = std::fs::read_to_string(done.dir.path().join("pictures/ratios.svg")).unwrap();
    assert!(chart.contains(">smoke<"), "{chart}");
    let picture = std::fs::read_to_string(done.dir.path().join("pictures/smoke.svg")).unwrap();
    assert_eq!(picture.matches("<polyline").count(), 4, "{picture}");
}

#[test]
fn busy_guest_gives_lost_work_and_forecasts() {
    let Some(done) = bench(&["migration", "--only=smoke-hot", "--pairs=2", "--peer=plain"]) else {
        return;
    };
    let hot = &done.json["workloads"][0];
    assert_eq!(hot["peer"]["configuration"], "plain");
    assert_eq!(hot["peer"]["trials"], Value::Array(Vec::new()));
    for side in ["ours", "qemu"] {
        assert!(hot[side]["work_lost_ms"].as_f64() > Some(0.0), "{side}: {hot:#}");
    }
    // The first migration between two hosts does not count.
    assert_eq!(done.json["forecasts"]["migrations"], 1, "{hot:#}");
    assert!(done.json["forecasts"]["in_range"]["both"].is_f64(), "{hot:#}");
    assert!(done.table.contains("--peer smoke-hot=plain"), "{}", done.table);
}

#[test]
fn neighbours_of_both_sides_give_their_lost_work() {
    let Some(done) = bench(&[
        "migration",
        "--only=smoke-neighbours",
        "--pairs=1",
        "--peer=plain",
    ]) else {
        return;
    };
    let runs = done.json["workloads"][0]["runs"].as_array().unwrap();
    for side in ["ours", "qemu"] {
        let run = runs.iter().find(|run| run["side"] == side).unwrap();
        for host in ["source", "target"] {
            let loss = &run["neighbours"][host];
            assert!(
                loss["measured_ms"].is_f64() && loss["percent"].is_f64(),
                "{run:#}"
            );
        }
    }
    assert!(done.table.contains("lost on target ms"), "{}", done.table);
}

#[test]
fn tail_gives_percentiles_and_receipts() {
    let Some(done) = bench(&["migration", "--only=none", "--tail=4", "--tail-workload=smoke"]) else {
        return;
    };
    let tail = &done.json["tail"];
    assert_eq!(tail["migrations"], 4, "{tail:#}");
    assert_eq!(tail["blackout_ms"]["max"], tail["slowest"][0]["blackout_ms"]);
    assert!(
        tail["slowest"][0]["receipt"]["blackout_us"]["commit"].is_u64(),
        "{tail:#}"
    );
    assert!(done.table.contains("p99"), "{}", done.table);
}

#[test]
fn a_start_of_each_side_gives_times_and_memory() {
    if let Some(done) = bench(&["vmm", "--only", "microvm", "--runs", "1"]) {
        assert_has(
            &done,
            "microvm",
            &["start_ms", "kernel_ms", "anon_mib", "pss_mib"],
        );
    }
}

#[test]
fn a_default_vm_is_compared_with_another_version_of_the_vmm() {
    let same = Path::new(env!("CARGO_BIN_EXE_drover-bench")).with_file_name("../chaos-bin");
    if let Some(done) = bench(&["vmm", "--baseline", same.to_str().unwrap(), "--runs", "1"]) {
        for figure in ["start_ms", "private_mib", "blackout_ms"] {
            let ratio = done.json["baseline"][figure]["ratio"].as_f64().unwrap_or(0.0);
            assert!(ratio > 0.0 && done.table.contains(figure), "{:#}", done.json);
        }
    }
}

#[test]
fn a_disk_of_each_side_gives_throughput_latency_and_cpu_time() {
    let rows = "--only=read-1M-1,mixed-flush-32";
    let Some(done) = bench(&[
        "disk",
        rows,
        "--runs=1",
        "--seconds=1",
        "--size-mib=16",
        "--peer=read-1M-1=threads",
    ]) else {
        return;
    };
    assert_has(&done, "read-1M-1", &["iops", "mib_per_s", "p99_us", "cpu_us"]);
    for figure in ["iops", "p99_us", "cpu_us"] {
        let [one, other] = [0, 1].map(|row| done.json["rows"][row]["ratio"][figure].as_f64().unwrap());
        let mean = done.json["geometric_mean"][figure].as_f64().unwrap();
        assert!((mean - (one * other).sqrt()).abs() < 1e-6, "{:#}", done.json);
    }
    let aio = done.json["peer"]["mixed-flush-32"]["aio"].as_str().unwrap();
    let option = format!("--peer mixed-flush-32={aio},read-1M-1=threads");
    assert!(done.table.contains(&option), "{}", done.table);
}

#[test]
fn slow_storage_delays_requests_in_parallel() {
    if !require(&SLOW_STORAGE) {
        return;
    }
    let row = "slow-mixed-4x8";
    if let Some(done) = bench(&[
        "disk",
        "--only",
        row,
        "--runs=1",
        "--size-mib=16",
        "--peer=native",
    ]) {
        assert_has(&done, row, &["iops"]);
        let qemu = &done.json["rows"][0]["qemu"];
        assert!(qemu["p50_us"].as_f64() > Some(1000.0), "{qemu:#}");
        // One request at a time would give at most 1,000, and all 32 at most 32,000.
        assert!(
            (1000.0..32_000.0).contains(&qemu["iops"].as_f64().unwrap()),
            "{qemu:#}"
        );
    }
}

#[test]
fn a_busy_disk_of_each_side_moves_to_slow_storage() {
    if require(&SLOW_STORAGE)
        && let Some(done) = bench(&["storage", "--only=move-slow", "--runs=1"])
    {
        assert_has(&done, "move-slow", &["total_ms", "writes_per_s"]);
    }
}

#[test]
fn a_nic_of_each_side_gives_frames_both_ways() {
    for row in ["send-1514", "receive-1514"] {
        if let Some(done) = bench(&["net", "--only", row, "--runs", "1"]) {
            assert_has(&done, row, &["frames_per_s", "mbit_per_s"]);
        }
    }
}

#[test]
fn a_limited_disk_and_nic_give_rates_relative_to_their_limits() {
    let rows = ["disk-bandwidth", "receive-frames"];
    if let Some(done) = bench(&["limits", "--only", &rows.join(",")]) {
        for row in rows {
            let ratio = done.json[row]["ratio"].as_f64().unwrap();
            assert!(
                ratio > 0.0 && ratio < 1.1 && done.table.contains(row),
                "{}",
                done.table
            );
        }
    }
}

#[test]
fn a_firewall_is_compared_with_none() {
    if !require(&[Capability::EmulatedHost]) {
        return;
    }
    let rows = ["tcp", "blackout-small"];
    if let Some(done) = bench(&["firewall", "--runs", "1", "--only", &rows.join(",")]) {
        for row in rows {
            let ratio = done.json[row]["ratio"].as_f64().unwrap();
            assert!(ratio > 0.0 && done.table.contains(row), "{}", done.table);
        }
    }
}

#[test]
fn firmware_blackout_is_compared_with_direct_boot() {
    if !require(&[Capability::FirmwareGuests]) {
        return;
    }
    let Some(done) = bench(&["firmware", "--only", "blackout", "--runs", "1"]) else {
        return;
    };
    let blackout = &done.json["blackout"];
    for boot in ["firmware", "direct"] {
        assert!(blackout[boot]["median_ms"].as_f64() > Some(0.0), "{blackout:#}");
    }
    let difference = format!("{:+.2} ms", blackout["difference_ms"].as_f64().unwrap());
    assert!(done.table.contains(&difference), "{}", done.table);
}

#[test]
fn a_disk_moved_by_each_side_gives_times_and_stays_thin() {
    if let Some(done) = bench(&["storage", "--only", "smoke,smoke-offline", "--runs", "1"]) {
        assert_has(&done, "smoke", &["total_ms", "allocation", "peak_anon_mib"]);
        let ours = &done.json["rows"][0]["ours"];
        assert!(ours["allocation"].as_f64() < Some(1.05), "{ours:#}");
    }
}

#[test]
fn backups_with_a_remote_store_need_no_vm() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let parts = "--only=listing,outage,slow-link";
    let done = run(&["backup", parts, "--size-mib=32", "--vms=2", "--seconds=1"]);
    let rows = done.json["comparisons"].as_array().unwrap();
    let names: Vec<_> = rows.iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(
        names,
        [
            "listing-time",
            "restore-start",
            "outage-bytes",
            "slow-link-backups"
        ]
    );
    assert!(
        rows[2]["ratio"].as_f64() >= Some(1.0) && rows[3]["ours"] == 8.0,
        "{}",
        done.table
    );
}

#[test]
fn backups_of_a_small_disk_give_every_row() {
    if !require(&[Capability::Restic, Capability::QemuUtils]) {
        return;
    }
    let parts = "--only=full,increment,restore,history,sparse,iops,blackout";
    let Some(done) = bench(&["backup", parts, "--size-mib=32", "--increments=2", "--pairs=1"]) else {
        return;
    };
    let comparisons = done.json["comparisons"].as_array().unwrap();
    let has_qemu = done.json["peers"]["qemu"].is_string();
    assert_eq!(comparisons.len(), 9 + usize::from(has_qemu), "{}", done.table);
    for row in comparisons {
        let name = row["name"].as_str().unwrap();
        assert!(done.table.contains(&format!("| {name} ")), "{}", done.table);
        assert!(row["ratio"].as_f64() > Some(0.0), "{row:#}");
        // The guest has changed four blocks of 64 KiB, and half of the data compresses.
        if name.starts_with("increment-bytes") {
            assert!((0.1..1.0).contains(&row["ours"].as_f64().unwrap()), "{row:#}");
        }
    }
}
