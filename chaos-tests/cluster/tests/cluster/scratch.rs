//! Commands that a test runs in the cluster's scratch folder.

use std::process::{Command, Output};

use super::*;

/// A cluster without guests, on a machine that has `qemu-img`.
pub(super) fn cluster() -> Option<Cluster> {
    require(&[Capability::QemuUtils]).then(|| Cluster::without_guests_or_skip(&Settings::default()))?
}

fn output_of_success(line: &str, ended: Output) -> String {
    assert!(ended.status.success(), "{line}: {ended:?}");
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

/// The output of a shell script that must succeed.
pub(super) fn shell(cluster: &Cluster, script: &str) -> String {
    let mut shell = Command::new("sh");
    let ended = shell
        .args(["-ec", script])
        .current_dir(cluster.scratch())
        .output();
    output_of_success(script, ended.expect("there is a shell"))
}

fn run_ctl(cluster: &Cluster, line: &str) -> Output {
    cluster
        .ctl()
        .args(line.split(' '))
        .output()
        .expect("ctl is built")
}

/// The output of a `ctl` that must succeed.
pub(super) fn ctl(cluster: &Cluster, line: &str) -> String {
    output_of_success(line, run_ctl(cluster, line))
}

/// Runs a `ctl` that must fail with these words.
pub(super) fn ctl_fails(cluster: &Cluster, line: &str, words: &str) {
    let ended = run_ctl(cluster, line);
    let has_words = String::from_utf8_lossy(&ended.stderr).contains(words);
    assert!(!ended.status.success() && has_words, "{line}: {ended:?}");
}
