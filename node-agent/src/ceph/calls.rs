//! Executes `Agent.CallCeph`. Each call has its own connection, so the agent keeps neither the leader's key nor a stale session.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use drover_proto::ceph::{CALL_TIMEOUT, CLIENT_CONF, MAINTENANCE_USER, is_key};
use drover_proto::v1::{CallCephRequest, CallCephResponse, CephAction};
use drover_proto::{ApiError, Code};
use drover_rbd::{Key, Layout, Monitors, Settings};
use tokio::sync::Semaphore;

use super::{addresses, changes, observation};
use crate::host::background::blocking;

/// Time limit of each command. Commands for a manager whose host is lost hang until then.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// Limits the concurrent calls. A call keeps its permit until its thread ends, even if the leader has stopped waiting.
static CALLS: Semaphore = Semaphore::const_new(16);
/// Checks of fencing also wait for OSDs, so they have their own limit.
static FENCING_CHECKS: Semaphore = Semaphore::const_new(2);

/// How to reach a pool.
pub(crate) struct PoolAccess {
    pub(crate) settings: Settings,
    pub(crate) layout: Layout,
    /// Name prefix for the images of checks of fencing.
    pub(crate) scratch_prefix: String,
}

/// Executes a request that the service has admitted. `pool`: the request's pool, if this host knows it.
pub(crate) async fn execute(
    data_dir: &Path,
    pool: Option<PoolAccess>,
    request: CallCephRequest,
) -> Result<CallCephResponse, ApiError> {
    // Leave time for the last command, and for disconnecting.
    let optional_until = Instant::now() + CALL_TIMEOUT - COMMAND_TIMEOUT * 2;
    let conf = data_dir.join(CLIENT_CONF).display().to_string();
    let permit = match request.action() {
        CephAction::Locate => None,
        CephAction::CheckFencing => FENCING_CHECKS.acquire().await.ok(),
        _ => CALLS.acquire().await.ok(),
    };
    blocking(move || {
        let _permit = permit;
        let mut response = CallCephResponse::default();
        match request.action() {
            CephAction::Locate => {
                response.addresses = addresses::own(&request.addresses).map_err(unavailable)?
            }
            CephAction::CheckFencing => {
                let pool = pool.ok_or_else(|| unknown_pool(&request.pool))?;
                let checked = drover_rbd::check_fencing(&pool.settings, &pool.layout, &pool.scratch_prefix);
                response.fencing_failure = checked.map_err(unavailable)?.err().unwrap_or_default();
            }
            CephAction::Observe => {
                let monitors = connect(&conf, pool, &request)?;
                let mut observed = observation::observe(&monitors, &request, optional_until)?;
                let grace_s = monitors.option("osd_heartbeat_grace").unwrap_or_default();
                observed.heartbeat_grace_ms = grace_s.parse::<u64>().unwrap_or(0).saturating_mul(1000);
                response.observation = Some(observed);
            }
            _ => changes::apply(&connect(&conf, pool, &request)?, &request)?,
        }
        Ok(response)
    })
    .await
}

fn connect(
    managed_conf: &str,
    pool: Option<PoolAccess>,
    request: &CallCephRequest,
) -> Result<Monitors, ApiError> {
    let (conf, user, key) = match pool.as_ref().map(|pool| &pool.settings) {
        Some(pool) => (pool.conf.as_str(), pool.user.as_str(), Key::File(&pool.keyring)),
        None if !request.pool.is_empty() => return Err(unknown_pool(&request.pool)),
        None if is_key(&request.maintenance_key) => (
            managed_conf,
            MAINTENANCE_USER,
            Key::Text(&request.maintenance_key),
        ),
        None => {
            let message = "maintenance_key must be a Ceph key in base64, unless a pool is named";
            return Err(ApiError::new(Code::InvalidArgument, message).field("maintenance_key"));
        }
    };
    Monitors::connect(conf, user, key, COMMAND_TIMEOUT).map_err(unavailable)
}

fn unknown_pool(name: &str) -> ApiError {
    ApiError::new(Code::PoolNotFound, format!("this host has no Ceph pool {name:?}")).field("pool")
}

fn unavailable(error: io::Error) -> ApiError {
    ApiError::new(Code::CephUnavailable, error.to_string())
}
