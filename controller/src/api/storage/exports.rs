//! Volumes on NBD exports: a host's agent probes the export before the volume is created.
//!
//! Only hosts need to reach the storage network, not the controllers. So a wrong name, an unreachable server or an
//! unusable export is reported when the volume is created and not when its VM starts.

use std::time::Duration;

use drover_proto::v1::{LookAtExportRequest, Volume};
use drover_proto::{ApiError, Code};
use tokio::time::timeout;

use crate::api::calls::dry_run::no_dry_run;
use crate::api::calls::on_leader::Call;
use crate::api::guests::console::{VmLocation, agent, agent_answer};

/// How long an agent may take, including its own timeout for the server.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of hosts asked to probe an export. The next host is tried if one is unreachable.
const HOSTS_ASKED: usize = 2;

/// For a new volume on an NBD export, probes the export and fills in the size and access mode.
pub(crate) async fn probe_nbd_export(
    call: &Call,
    volume: Option<Volume>,
) -> Result<Option<Volume>, ApiError> {
    let Some(volume) = volume else { return Ok(None) };
    if !volume.is_on_export() {
        return Ok(Some(volume));
    }
    let export = drover_state::export("volume.export", &volume.export)?.to_string();
    if call.is_dry_run() {
        return Err(no_dry_run("a volume on an NBD export, which a host must probe,").field("volume.export"));
    }
    let field = |code, message: String| ApiError::new(code, message).field("volume.export");
    let mut refused = field(
        Code::NoHostFits,
        format!("cannot probe the export {export}: no suitable host is up"),
    );
    let locations = call.api.consensus.read(|state| {
        let hosts = state.hosts().filter(|host| host.is_reachable());
        let mut locations = Vec::new();
        for host in hosts {
            match (drover_state::check_nbd_support(host), VmLocation::of_host(host)) {
                (Ok(()), location) => locations.push(location),
                (Err(why), location) => {
                    refused = field(
                        why.code,
                        format!(
                            "cannot probe the export {export}: {}: {}",
                            location.host, why.message
                        ),
                    );
                }
            }
        }
        locations
    });
    for location in locations.iter().take(HOSTS_ASKED) {
        let mut agent = agent(call, location)?;
        let request = LookAtExportRequest {
            export: export.clone(),
        };
        let answer = timeout(PROBE_TIMEOUT, agent.look_at_export(request)).await;
        match agent_answer(location, answer).map(tonic::Response::into_inner) {
            Ok(found) => {
                return Ok(Some(Volume {
                    export,
                    size_bytes: found.size_bytes,
                    read_only: found.read_only,
                    ..volume
                }));
            }
            // Another host may be reachable.
            Err(fault) if fault.code == Code::HostUnreachable => refused = fault,
            Err(fault) => {
                let message = format!("{} (checked from {})", fault.message, location.host);
                return Err(field(fault.code, message));
            }
        }
    }
    Err(refused)
}
