//! Checks of the values in commands about Ceph. Hosts write some of them into Ceph's configuration files.

use std::net::IpAddr;

use drover_proto::ApiError;
use drover_proto::ceph::{is_key, is_uuid};
use drover_proto::firewall::Cidr;
use drover_proto::v1::{CephDaemon, CephDaemonKind, CephIdentity, CephPhase};

use crate::fields::{self, invalid, quoted, truncate};

/// Maximum length of a daemon's ID, and of an event's kind, in bytes.
const ID_BYTES_MAX: usize = 128;
/// Maximum length of a disk's path, and of its serial number, in bytes; longer ones are truncated.
const DISK_TEXT_BYTES_MAX: usize = 256;

/// Refuses `value` unless `is_valid`.
pub(super) fn require(is_valid: bool, field: &str, value: &str, expected: &str) -> Result<(), ApiError> {
    if is_valid {
        return Ok(());
    }
    Err(invalid(
        field,
        format!("{field} is {}, expected {expected}", quoted(value)),
    ))
}

pub(super) fn uuid(field: &str, value: &str) -> Result<(), ApiError> {
    require(is_uuid(value), field, value, "a UUID in lower case")
}

pub(super) fn id(field: &str, value: &str) -> Result<(), ApiError> {
    let is_printable = value.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    let is_valid = is_printable && (1..=ID_BYTES_MAX).contains(&value.len());
    require(
        is_valid,
        field,
        value,
        &format!("1 to {ID_BYTES_MAX} printable ASCII characters"),
    )
}

/// Checks an identity. Errors never quote a key.
pub(super) fn identity(identity: &CephIdentity) -> Result<(), ApiError> {
    uuid("identity.fsid", &identity.fsid)?;
    if !identity.network.is_empty() {
        fields::text("identity.network", &identity.network)?;
        (identity.network.parse::<Cidr>()).map_err(|fault| fault.field("identity.network"))?;
    }
    for (field, key) in [
        ("identity.monitor_key", &identity.monitor_key),
        ("identity.admin_key", &identity.admin_key),
        ("identity.client_key", &identity.client_key),
        ("identity.maintenance_key", &identity.maintenance_key),
    ] {
        if !is_key(key) {
            return Err(invalid(field, format!("{field} must be a Ceph key in base64")));
        }
    }
    Ok(())
}

/// Checks a daemon of the request's field `list`, and returns it with bounded texts.
pub(super) fn daemon(list: &str, asked: &CephDaemon) -> Result<CephDaemon, ApiError> {
    let field = |name: &str| format!("{list}.{name}");
    let has_kind = asked.kind() != CephDaemonKind::Unspecified;
    require(
        has_kind,
        &field("kind"),
        &asked.kind.to_string(),
        "1 (monitor) or 2 (OSD)",
    )?;
    let has_phase = asked.phase() != CephPhase::Unspecified;
    require(
        has_phase,
        &field("phase"),
        &asked.phase.to_string(),
        "a phase, such as 2 (ready)",
    )?;
    match asked.is_osd() {
        true => uuid(&field("id"), &asked.id)?,
        false => id(&field("id"), &asked.id)?,
    }
    if !asked.host.is_empty() {
        fields::name(&field("host"), &asked.host)?;
    }
    let is_address = asked.address.is_empty() || asked.address.parse::<IpAddr>().is_ok();
    require(is_address, &field("address"), &asked.address, "an IP address")?;
    let mut daemon = asked.clone();
    truncate(&mut daemon.device, DISK_TEXT_BYTES_MAX);
    truncate(&mut daemon.serial, DISK_TEXT_BYTES_MAX);
    Ok(daemon)
}
