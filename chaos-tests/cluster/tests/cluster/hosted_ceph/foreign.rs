//! A Ceph on the hosts that Drover has not set up. It has the default timers, and its key may not set flags.

use drover_chaos_cluster::storage_site::{NODES, Site};

use super::{STATUS, await_drain, await_obstacle, cluster, run_with_writers};

fn gate(site: &mut Site) {
    let admin = site.admin();
    admin.await_words(STATUS, "not managed by Drover");
    admin.await_refusal("ctl ceph join --file 2G", "a Ceph that Drover has not set up");
    site.on("node3").run("systemctl stop ceph-osd@2");
    admin.run("ctl host drain node2 --no-wait");
    await_obstacle(site, "node2", "osd.2 on node3 is down");
    site.on("node3").run("systemctl start ceph-osd@2");
    await_drain(site, "node2", |drain| drain["phase"] == "empty");
    admin.await_words(STATUS, "[noout_denied]");
    admin.run("ctl host restore node2");
}

/// Ceph stalls for about 30 s, and a job begins every four seconds.
fn long_stall(site: &mut Site) {
    let jobs = "for n in {1..7}; do ctl volume create job$n --image disk.raw & jobs+=($!); sleep 4; done
        for job in ${jobs[@]}; do wait $job; done";
    site.lose("node3", jobs);
    let events = site.admin().run("ctl events");
    assert!(
        !events.contains("host.outage"),
        "a healthy host has dropped the pool"
    );
}

#[test]
fn drains_and_jobs_wait_for_a_ceph_that_others_have_set_up() {
    let Some(site) = cluster() else { return };
    std::fs::write(
        site.lab.working_dir().join("foreign.sh"),
        include_str!("foreign.sh"),
    )
    .unwrap();
    for node in NODES {
        site.on(node).run(". ./foreign.sh; add_monitor");
    }
    site.on_all(". ./foreign.sh; add_osd");
    site.admin().run("ceph osd pool create vms 16; rbd pool init vms");
    site.admin().run("ctl pool add default --ceph /etc/ceph/ceph.conf --rbd-pool vms --keyring /etc/ceph/vms.keyring --ceph-user vms");
    run_with_writers(site, &[("gate", gate), ("long-stall", long_stall)]);
}
