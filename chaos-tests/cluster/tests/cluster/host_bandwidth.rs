//! A host's bandwidth limit, with real VMMs.

use std::time::Instant;

use drover_chaos_cluster::await_some;
use drover_proto::v1::{Compression, MigrationOptions};

use super::*;

const MIB: u64 = 1 << 20;
const VMS: [&str; 2] = [VM, "vm2"];
const LIMIT_MIB_S: u64 = 2;
/// What both migrations send before the limit is removed.
const LIMITED_MIB: u64 = 16;
/// A migration may be ahead of its limit by a batch of pages and a short burst.
const AHEAD_MIB: u64 = 2;

#[test]
fn two_migrations_stay_below_the_limit_of_their_host_together_until_it_is_removed() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    let (here, there) = (host_name(0), host_name(1));
    // The guests write faster than the limit, so neither migration can end under it.
    for vm in VMS {
        let spec = probe_spec(vm, &here, 64, 1, "own=32M hot=16M rate=2000");
        client.create_vm(&spec, true).expect("the VM is created");
    }
    let mut consoles = VMS.map(|vm| {
        client.await_running(vm);
        let mut console = Console::new(vm);
        console.await_more(client, 1);
        console
    });
    client
        .set_host_bandwidth(&here, LIMIT_MIB_S)
        .expect("the limit is set");

    let options = MigrationOptions {
        max_downtime_ms: 5_000,
        streams: 1,
        compression: Compression::Off.into(),
        ..MigrationOptions::default()
    };
    let began = Instant::now();
    let ids = VMS.map(|vm| {
        client
            .migrate_with(vm, &there, options)
            .expect("the migration is planned")
            .id
    });
    let sent = await_some("both migrations to send pages", || {
        let sent = ids.each_ref().map(|id| {
            let migration = client.migration(id).expect("a migration");
            assert!(migration.phase() <= MigrationPhase::PreCopy, "{migration:?}");
            migration.progress.map_or(0, |progress| progress.bytes_sent)
        });
        match sent[0] + sent[1] {
            both if both >= LIMITED_MIB * MIB && !sent.contains(&0) => Ok(both),
            _ => Err(format!("{sent:?} bytes")),
        }
    });
    // A slow machine only raises what is allowed.
    let elapsed_ms = u64::try_from(began.elapsed().as_millis()).expect("a short time");
    let allowed = LIMIT_MIB_S * MIB * elapsed_ms / 1_000 + 2 * AHEAD_MIB * MIB;
    assert!(sent <= allowed, "{sent} bytes in {elapsed_ms} ms");

    client.set_host_bandwidth(&here, 0).expect("the limit is removed");
    for id in &ids {
        assert_done(&client.await_end(id));
    }
    let back = client.forecast(VM, &here, options).expect("a dry run");
    assert_eq!(
        back.forecast.expect("it runs").bandwidth_source,
        "default",
        "the migrations have not measured the link"
    );
    for (vm, console) in VMS.into_iter().zip(&mut consoles) {
        assert_eq!(cluster.await_runs_exactly_once(vm).0, 1);
        console.await_more(client, 1);
    }
    cluster.at_most_one_runner.assert_clean();
}
