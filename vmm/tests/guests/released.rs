//! A guest moves between the VMM of the previous release and this one. The test runner finds the release in each test's name.

use std::path::Path;

use drover_capabilities::{Capability, releases, require};
use drover_proto::LOCAL_PREFIX;
use drover_proto::v1::{MigrationOptions, VmmInfo, VmmState};
use serde_json::Value;

use crate::common::{World, incoming_by, seconds};
use crate::inside::Caged;
use crate::running::{Process, current_vmm, watch};

/// The number of pages that the probe owns.
const OWN_PAGES: u64 = 512;

/// Waits until the probe has verified as many pages as it owns, after its next line.
async fn await_verified(vmm: &mut Caged) {
    let earlier = seconds(&vmm.text().await, "verified").len();
    let has_verified = |seen: &str| {
        let counts = seconds(seen, "verified");
        let first_and_last = counts.get(earlier).zip(counts.last());
        first_and_last.is_some_and(|(first, last)| *last >= first + OWN_PAGES)
    };
    vmm.console("verified memory", has_verified).await;
}

fn has_failed(info: &VmmInfo) -> bool {
    let failure = info
        .migration
        .as_ref()
        .and_then(|migration| migration.failure.as_ref());
    failure.is_some() || info.state() == VmmState::Failed
}

/// Migrates the guest to `target` on `host`, as the agents would.
async fn hand_over(source: &mut Caged, target: &mut Caged, migration: &str, host: &str, is_upgrade: bool) {
    let listens = |info: &VmmInfo| !info.listen_addr.is_empty() || has_failed(info);
    let info = watch(&mut target.vmm, "address", listens).await;
    assert!(!has_failed(&info), "{migration}: {info:?}");
    let addr = if is_upgrade {
        let config = drover_vmm::config::read(&target.folder.join("config.json")).unwrap();
        format!("{LOCAL_PREFIX}{}", config.handover_socket().display())
    } else {
        info.listen_addr
    };
    // An emulated host on a busy machine moves less than 100 KiB/s.
    let options = MigrationOptions {
        max_downtime_ms: 60_000,
        ..MigrationOptions::default()
    };
    source.send_to(host, migration, addr, Some(options)).await;
    let has_ended = |info: &VmmInfo| info.state() == VmmState::Ready || has_failed(info);
    let info = tokio::select! {
        info = watch(&mut target.vmm, "end of the migration", has_ended) => info,
        info = watch(&mut source.vmm, "end of the migration", has_failed) => info,
    };
    assert_eq!(info.state(), VmmState::Ready, "{migration}: {info:?}");
    target.grant().await;
    source.committed(migration).await;
}

/// Boots the probe on two vCPUs of the released VMM, and moves it to this VMM, to this VMM again, and back. Then upgrades the
/// released one in place.
#[tokio::test(flavor = "multi_thread")]
async fn a_guest_with_absent_vcpus_moves_to_and_from_bd33f0e8() {
    if !require(&[Capability::Kvm, Capability::ReleasedPrograms]) {
        return;
    }
    let world = World::new();
    let released = releases::programs().unwrap().join("drover-vmm");
    let configure = |config: &mut Value| {
        config["cmdline"] = "cpus=2 own=2M hot=1M rate=500 hz=100".into();
        config["vcpus"] = 2.into();
        config["max_vcpus"] = 8.into();
    };
    let (mut from, mut source) = (
        "host1",
        start(&released, &world.write("host1", 1, configure), 1).await,
    );
    source.grant().await;
    source
        .console("boot", |seen| seen.contains("probe up cpus=2"))
        .await;
    for (epoch, program, to) in [
        (2, current_vmm(), "host2"),
        (3, current_vmm(), "host1"),
        (4, released.as_path(), "host2"),
        (5, current_vmm(), "host2"),
    ] {
        let (migration, is_upgrade) = (format!("m{epoch}"), from == to);
        let config = world.write(to, epoch, |config| {
            configure(config);
            incoming_by(config, &migration, from);
            config["incoming"]["local"] = is_upgrade.into();
        });
        let mut target = start(program, &config, epoch).await;
        hand_over(&mut source, &mut target, &migration, to, is_upgrade).await;
        await_verified(&mut target).await;
        (from, source) = (to, target);
    }
}

/// Starts a VMM without a sandbox.
async fn start(program: &Path, config: &Path, epoch: u64) -> Caged {
    let process = Process::start_program(program, config, |command| command);
    Caged::connect(process, config, epoch).await
}
