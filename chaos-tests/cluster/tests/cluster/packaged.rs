//! The daemons have the privileges of a packaged host, and guests get huge pages with them.

use std::fs;

use drover_chaos_cluster::process::find;

use super::*;

/// Huge pages that the guest must have for the 32 MiB that it has written, in KiB. The kernel may fail to find some.
const HUGE_KIB_MIN: u64 = 24 << 10;

fn assert_huge_pages(cluster: &Cluster, host: usize) {
    let vmms = find("drover-vmm", &cluster.vm_dir(host, VM));
    let [vmm] = vmms[..] else { panic!("{vmms:?}") };
    let read = |name: &str| fs::read_to_string(format!("/proc/{vmm}/{name}")).expect("it lives");
    // With `CAP_SYS_ADMIN` the memory would be a file in a private tmpfs.
    assert!(
        read("maps").contains("/memfd:drover-guest"),
        "the VMM has more privileges than on a packaged host"
    );
    let usage = read("smaps_rollup");
    let huge = usage
        .lines()
        .find_map(|line| line.strip_prefix("ShmemPmdMapped:"));
    let huge_kib = huge.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    assert!(huge_kib >= Some(HUGE_KIB_MIN), "{}: {usage}", host_name(host));
}

#[test]
fn a_migrated_guest_keeps_its_huge_pages() {
    let Some(cluster) = cluster_with(&[Capability::UserNamespaces, Capability::SharedHugePages]) else {
        return;
    };
    let mut console = boot(&cluster, 1, "own=32M hot=4M rate=2000");
    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    assert_huge_pages(&cluster, source);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, source).id));
    assert_eq!(cluster.await_runs_exactly_once(VM), (next(source), epoch + 1));
    assert_huge_pages(&cluster, next(source));
    assert_sound_at_the_end(&cluster, &mut console);
}
