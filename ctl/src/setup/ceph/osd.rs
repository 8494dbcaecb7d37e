//! Creates, adopts and starts this host's OSDs.
//!
//! ```text
//!   record as joining ──> partition or file ──> number and key ──> format ──> unit ──> up ──> record as ready
//! ```

use std::fs::File;
use std::time::Duration;

use drover_proto::v1::{CephDaemon, CephDaemonKind, CephPhase};
use serde_json::json;

use super::device::{Device, FILES_DIR};
use super::identity::{new_key, new_uuid};
use super::maps::Osd;
use super::state::Setup;
use super::tools::{self, conflict};
use super::units::{Unit, installed_osds};
use super::verdict::Verdict;
use crate::failure::Result;
use crate::setup::files::failed;
use crate::setup::machine::unfit;

/// SSDs with power-loss protection stay far below this.
const ADVISED_SYNC_LATENCY: Duration = Duration::from_millis(3);

/// Sets up the `named` device and those that belong to this Ceph already. Returns the numbers of the OSDs that were seen up.
pub async fn set_up(setup: &mut Setup, named: Option<Device>, map: &[Osd]) -> Result<Vec<u32>> {
    for (number, uuid) in installed_osds() {
        if !map.iter().any(|osd| osd.uuid == uuid) {
            setup.out.note(&format!("stopping the removed osd.{number}"));
            Unit::new("osd", number).retire()?;
        }
    }
    let mut numbers = Vec::new();
    let is_repair = named.is_none();
    if let Some(mut device) = named {
        let (uuid, number) = match device.check(setup, Some(map))? {
            Verdict::Start { uuid, number } => (uuid, number),
            Verdict::Format { uuid, .. } => {
                let uuid = uuid.map_or_else(new_uuid, Ok)?;
                let number = create(setup, &mut device, &uuid, map).await?;
                (uuid, number)
            }
            Verdict::AskCeph => return Err(unfit("Ceph's map is unknown; repeat this command")),
        };
        start(setup, &device, &uuid, number).await?;
        numbers.push(number);
    }
    numbers.extend(adopt(setup, map, is_repair).await?);
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

/// Starts the formatted disks of this Ceph. A broken disk must not prevent its replacement, so only a repair looks at those that
/// are set up already, and only a repair fails.
async fn adopt(setup: &mut Setup, map: &[Osd], is_repair: bool) -> Result<Vec<u32>> {
    let (devices, installed) = (Device::marked(), installed_osds());
    let (mut numbers, mut outcome) = (Vec::new(), Ok(()));
    for (uuid, device) in &devices {
        let record = setup.osd(uuid);
        let is_recorded = record.is_some_and(|record| record.phase() != CephPhase::Joining);
        if !is_repair && is_recorded && installed.iter().any(|(_, other)| other == uuid) {
            continue;
        }
        let is_moved = record.is_some_and(|record| !record.host.is_empty() && record.host != setup.host);
        let path = &device.candidate.path;
        match device.judge(setup, Some(map), &[]) {
            // The other host may still see this disk too.
            Ok(Verdict::Start { number, .. }) if is_moved => {
                setup.warn(format!(
                    "{path} is osd.{number} of another host; `ctl ceph join {path}` moves it here"
                ));
            }
            Ok(Verdict::Start { number, .. }) => match start(setup, device, uuid, number).await {
                Ok(()) => numbers.push(number),
                Err(failure) if is_repair && outcome.is_ok() => outcome = Err(failure),
                Err(failure) => setup.warn(failure.message),
            },
            Ok(_) => {}
            Err(failure) => setup.warn(failure.message),
        }
    }
    let own: Vec<CephDaemon> = setup
        .cluster
        .osds()
        .filter(|osd| osd.host == setup.host && !osd.is_leaving())
        .cloned()
        .collect();
    for record in own {
        let (name, path) = (record.name(), &record.device);
        let remove = format!("ctl ceph remove-disk {}:{name}", record.host);
        if record.phase() == CephPhase::Joining {
            setup.warn(format!("{name} ({path}) is unfinished; repeat `ctl ceph join` with its disk or --file, or run `{remove}`"));
        } else if !devices.iter().any(|(uuid, _)| *uuid == record.id) {
            setup.warn(format!(
                "the disk of {name} ({path}) was not found; if it is dead, run `{remove} --lost`"
            ));
        }
    }
    outcome.map(|()| numbers)
}

/// Overwrites a device that [`Device::check`] has just allowed. Returns the number of its OSD.
async fn create(setup: &mut Setup, device: &mut Device, uuid: &str, map: &[Osd]) -> Result<u32> {
    if device.disk.is_none() {
        if device
            .candidate
            .marks
            .uuid
            .as_ref()
            .is_some_and(|old| old != uuid)
        {
            tools::folders("delete_file", &[&device.candidate.path], "")?;
        }
        device.candidate.path = format!("{FILES_DIR}/{uuid}.img");
    }
    let path = device.candidate.path.clone();
    let mut joining = record(setup, device, uuid, CephPhase::Joining);
    setup.record_daemon(joining.clone()).await?;
    if let Some(disk) = &mut device.disk {
        setup.out.note(&format!("partitioning {path}"));
        disk.overwrite(uuid)?;
        let latency = disk.contents.sync_latency().map_err(failed(&path))?;
        if latency > ADVISED_SYNC_LATENCY {
            setup.warn(format!("a durable write to {path} takes {latency:.1?}, which slows all guests; use SSDs with power-loss protection"));
        }
    } else {
        setup.out.note(&format!("allocating {path}"));
        tools::folders("create_file", &[&path, &joining.size_bytes.to_string()], "")?;
    }
    let (block, _open) = open_block(setup, device).await?;

    setup.out.note(&format!("registering {path}"));
    let (number, key) = register(uuid, map)?;
    joining.osd = Some(number);
    setup.record_daemon(joining).await?;

    setup.out.note(&format!("formatting osd.{number}"));
    Unit::new("osd", number).stop()?;
    if let Some(disk) = &mut device.disk {
        disk.release()?;
    }
    tools::folders("format_osd", &[&number.to_string(), uuid, &block], &key)?;
    Ok(number)
}

/// Adds the OSD to Ceph's map unless it is there, and returns its number and key.
fn register(uuid: &str, map: &[Osd]) -> Result<(u32, String)> {
    if let Some(osd) = map.iter().find(|osd| osd.uuid == uuid) {
        let key = tools::ceph(&["auth", "get-key", &format!("osd.{}", osd.number)], "")?;
        return Ok((osd.number, key));
    }
    let key = new_key()?;
    let answer = tools::ceph(
        &["osd", "new", uuid, "-i", "-"],
        &json!({"cephx_secret": key}).to_string(),
    )?;
    let number = answer
        .parse::<u32>()
        .map_err(|_| unfit("`ceph osd new` has printed no number; repeat this command"))?;
    Ok((number, key))
}

async fn start(setup: &mut Setup, device: &Device, uuid: &str, number: u32) -> Result<()> {
    setup.out.note(&format!("starting osd.{number}"));
    let (block, _open) = open_block(setup, device).await?;
    tools::folders("adopt_osd", &[&number.to_string(), uuid, &block], "")?;
    let unit = Unit::new("osd", number);
    unit.start(uuid)?;
    if unit.await_state(setup, "status", &["active"]).await?["osd_fsid"] != uuid {
        return Err(conflict(format!(
            "osd.{number} of another Ceph runs on this host; stop it, and repeat this command"
        )));
    }
    if setup.osd(uuid).is_some_and(CephDaemon::is_leaving) {
        setup.warn(format!(
            "osd.{number} is being removed, and runs only until Ceph has copied its data"
        ));
        return Ok(());
    }
    let mut ready = record(setup, device, uuid, CephPhase::Ready);
    ready.osd = Some(number);
    if setup
        .osd(uuid)
        .is_some_and(|old| old.host == setup.host && !old.device.is_empty())
    {
        // The record keeps the first name, which guards against a repeated `--wipe`.
        ready.device.clear();
    }
    setup.record_daemon(ready).await
}

/// The path that BlueStore opens. It stays valid while the descriptor is open.
async fn open_block(setup: &Setup, device: &Device) -> Result<(String, Option<File>)> {
    match &device.disk {
        Some(disk) => disk
            .open_partition(setup)
            .await
            .map(|(path, file)| (path, Some(file))),
        None => Ok((device.candidate.path.clone(), None)),
    }
}

fn record(setup: &Setup, device: &Device, uuid: &str, phase: CephPhase) -> CephDaemon {
    CephDaemon {
        kind: CephDaemonKind::Osd.into(),
        id: uuid.to_owned(),
        host: setup.host.clone(),
        phase: phase.into(),
        address: setup.address.to_string(),
        memory_mib: setup.memory.osd_mib(),
        device: device.candidate.path.clone(),
        serial: device.candidate.serial.clone(),
        size_bytes: device.candidate.size_bytes,
        ..CephDaemon::default()
    }
}
