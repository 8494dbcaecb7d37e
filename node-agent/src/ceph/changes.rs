//! Sets flags, and removes daemons. Each change can be repeated after any of its commands, and only the leader retries.
//!
//! The maintenance key allows exactly these commands; `ctl ceph join` sets its capabilities.

use drover_proto::v1::{CallCephRequest, CephAction};
use drover_proto::{ApiError, Code};
use serde_json::{Value, json};

use super::commands::{Commands, ids};
use super::formats::{Osd, OsdMap, printable};
use crate::util::clock::boottime_ns;
use crate::vmm::id::is_name;

/// Removes a host from the CRUSH map.
const REMOVE_HOST: &str = "osd crush remove";
/// Expected errors of [`REMOVE_HOST`]: the host has other OSDs, a rule names it, or it is gone already.
const REMOVE_HOST_REFUSALS: [i32; 3] = [libc::ENOTEMPTY, libc::EBUSY, libc::ENOENT];

/// A command's prefix and arguments.
type Command = (&'static str, Value);

/// Fails once the change is too late. Its sender may no longer be the leader.
pub(crate) fn check_deadline(request: &CallCephRequest) -> Result<(), ApiError> {
    if boottime_ns() < request.deadline_boottime_ns {
        return Ok(());
    }
    let message = "the deadline of the change has passed; send it again if it is still wanted";
    Err(ApiError::new(Code::DeadlineExceeded, message).field("deadline_boottime_ns"))
}

pub(super) fn apply(ceph: &impl Commands, request: &CallCephRequest) -> Result<(), ApiError> {
    // Read the numbers now, because Ceph gives a purged OSD's number to the next one.
    let map: OsdMap = ceph.read("osd dump", json!({}))?;
    if map.fsid != request.fsid {
        let (wanted, found) = (&request.fsid, printable(&map.fsid));
        let message = format!("this host reaches the Ceph {found}, not {wanted:?}; check its configuration");
        return Err(ApiError::new(Code::CephConflict, message).field("fsid"));
    }
    for (prefix, arguments) in plan(request, &map.select(&request.osds))? {
        check_deadline(request)?;
        match ceph.run(prefix, arguments.clone()) {
            Ok(_) => tracing::info!("changed Ceph: {prefix} {arguments}"),
            Err(failure) if prefix == REMOVE_HOST && REMOVE_HOST_REFUSALS.contains(&failure.errno) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(())
}

fn plan(request: &CallCephRequest, osds: &[&Osd]) -> Result<Vec<Command>, ApiError> {
    let who: Vec<String> = osds.iter().map(|osd| format!("osd.{}", osd.number)).collect();
    let noout = json!({"flags": "noout", "who": who});
    Ok(match request.action() {
        CephAction::Purge => purge(osds, &request.name)?,
        CephAction::RemoveMonitor => remove_monitor(&request.name)?,
        _ if osds.is_empty() => Vec::new(),
        CephAction::SetNoout => vec![("osd set-group", noout)],
        CephAction::UnsetNoout => vec![("osd unset-group", noout)],
        CephAction::MarkOut => vec![("osd out", ids(osds))],
        CephAction::MarkIn => vec![("osd in", ids(osds))],
        CephAction::Unspecified | CephAction::Observe | CephAction::Locate | CephAction::CheckFencing => {
            Vec::new()
        }
    })
}

/// Ceph checks only that a purged OSD is down, not whether it has the last copy of some data. `host` may be empty.
fn purge(osds: &[&Osd], host: &str) -> Result<Vec<Command>, ApiError> {
    let mut commands = Vec::new();
    for &osd in osds {
        if osd.is_up() && osd.is_in() {
            let message = format!("osd.{} is up and in; it must be marked out first", osd.number);
            return Err(ApiError::new(Code::CephUnsafe, message).field("osds"));
        }
        if osd.is_up() {
            // systemd restarts a stopped OSD within seconds, so the purge follows at once.
            commands.extend(["osd stop", "osd down"].map(|prefix| (prefix, ids(&[osd]))));
        }
        commands.push((
            "osd purge-actual",
            json!({"id": osd.number, "yes_i_really_mean_it": true}),
        ));
    }
    match host {
        "" => {}
        _ if is_name(host) => commands.push((REMOVE_HOST, json!({"name": host}))),
        // With a name such as `osd.1`, the command would take that OSD out of the map.
        _ => return Err(invalid_name("host", host)),
    }
    Ok(commands)
}

fn remove_monitor(name: &str) -> Result<Vec<Command>, ApiError> {
    if name.is_empty() || printable(name) != name {
        return Err(invalid_name("monitor", name));
    }
    // Remove the monitor last, because that starts an election.
    let manager = format!("mgr.{name}");
    Ok(vec![
        ("auth rm", json!({"entity": manager})),
        ("mon remove", json!({"name": name})),
    ])
}

fn invalid_name(kind: &str, name: &str) -> ApiError {
    let message = format!("name must be the name of a {kind}, got {:?}", printable(name));
    ApiError::new(Code::InvalidArgument, message).field("name")
}
