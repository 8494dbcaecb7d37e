//! Configures a host's BMC, which is used to power off the host when it is lost.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{BmcLogin, Host, SetHostBmcRequest};
use drover_state::State;
use drover_state::levels::BMC_IDENTITY;

use crate::api::calls::on_leader::Call;
use crate::bmc::check;

/// Extra time allowed for a call that probes a BMC. `ctl` waits 45 s for the response.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(40);

/// Probes the BMC first, so that a wrong address or password is found now and not when the host is lost.
pub(crate) async fn set(call: Call, mut asked: SetHostBmcRequest) -> Result<Host, ApiError> {
    call.linearize().await?;
    let is_up = call.api.consensus.read(|state| {
        let host = state.host(&asked.name)?;
        Some(host.is_reachable())
    });
    asked.system = None;
    if !asked.url.is_empty() && is_up.is_some() {
        let login = BmcLogin {
            host: asked.name.clone(),
            user: asked.user.clone(),
            password: asked.password.clone(),
            certificate: asked.certificate.clone(),
        };
        let bmc = call.api.bmcs.open(&asked.url, &login)?;
        let (checked, system) = check(bmc, is_up == Some(true), PROBE_TIMEOUT).await;
        checked.map_err(|error| ApiError::from(error).field("url"))?;
        asked.system = system.filter(|_| call.api.consensus.read(State::feature_level) >= BMC_IDENTITY);
    }
    let request_id = std::mem::take(&mut asked.request_id);
    call.change(&request_id, Kind::SetHostBmc(asked)).await
}
