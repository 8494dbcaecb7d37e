//! A snapshot of the guest, and the VM that goes on from it once the guest has become another.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use drover_linux_guest::report::Report;
use drover_node_agent::storage::snapshots;
use drover_node_agent::vmm::sandbox;
use drover_proto::v1::{SnapshotDisk, SnapshotStage, TakeSnapshotRequest, VmmInfo, VmmState};
use serde_json::json;

use crate::shell::Shell;
use crate::vmm::Vmm;
use crate::{BOOT_TIMEOUT, CLUSTER, DISK, DISK_SLOT, REACTION_TIMEOUT, folder, path_of};

const SNAPSHOT: &str = "s1";

/// Takes a snapshot of the running guest, has the guest become another, kills its VMM, and starts the VM of `config` as it was.
pub async fn go_back(
    mut vmm: Vmm,
    shell: &mut Shell,
    mut config: serde_json::Value,
    epoch: u64,
) -> Result<(Vmm, Report)> {
    let before = shell.contents().await?;
    let (kept, paused_us) = take_snapshot(&mut vmm).await?;
    shell.write_random_file().await?;
    shell.write_disk().await?;
    let between = shell.contents().await?;
    let host = vmm.host.clone();
    vmm.kill().await?;

    let content = kept.join(snapshots::disk_name(DISK_SLOT));
    std::fs::copy(content, path_of(DISK)).context("putting the disk's content in place")?;
    config["restore"] = json!({ "folder": kept });
    let mut restored = Vmm::start(&host, &folder("restored")?, &config).await?;
    restored.renew(epoch);
    let runs = |info: &VmmInfo| info.state() == VmmState::Running;
    restored
        .until("the restored guest to run", BOOT_TIMEOUT, runs)
        .await?;
    shell.go_back_to(&restored);
    let after = shell.contents().await?;
    let echoes = shell.echoes().await?;
    let report = Report::Restored {
        paused_us,
        contents: [before, between, after],
        echoes,
    };
    Ok((restored, report))
}

/// The snapshot's folder, and how long the guest was paused for it, microseconds.
async fn take_snapshot(vmm: &mut Vmm) -> Result<(PathBuf, u64)> {
    let pool = folder("pool")?;
    let kept = snapshots::make(&pool, CLUSTER, SNAPSHOT).context("making the snapshot's folder")?;
    let text = |path: &Path| path.display().to_string();
    let request = TakeSnapshotRequest {
        id: SNAPSHOT.to_owned(),
        freeze: 0,
        folder: text(&kept),
        disks: vec![SnapshotDisk {
            slot: DISK_SLOT,
            path: text(&kept.join(snapshots::disk_name(DISK_SLOT))),
        }],
        disks_only: false,
    };
    if sandbox::is_sandboxed(&vmm.folder) {
        let files = snapshots::open_files(&kept, &[DISK_SLOT]).context("making the snapshot's files")?;
        let handed = sandbox::pass_snapshot_files(&vmm.folder, files).await;
        handed.context("handing in the snapshot's files")?;
    }
    let taken = vmm.client().take_snapshot(request).await;
    taken.context("taking a snapshot")?;
    let ended = |info: &VmmInfo| {
        let snapshot = info.snapshot.as_ref();
        snapshot.is_some_and(|snapshot| snapshot.stage() != SnapshotStage::Running)
    };
    let info = vmm.until("the snapshot to end", REACTION_TIMEOUT, ended).await?;
    let snapshot = info.snapshot.unwrap_or_default();
    match snapshot.stage() {
        SnapshotStage::Done => {}
        SnapshotStage::Sealed => {
            snapshots::name_manifest(&pool, CLUSTER, SNAPSHOT).context("naming the manifest")?;
        }
        _ => bail!("{snapshot:?}"),
    }
    Ok((kept, snapshot.paused_us))
}
