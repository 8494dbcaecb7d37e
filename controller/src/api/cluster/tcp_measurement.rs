//! Measures a plain TCP stream between two hosts, on the path of a migration. The result is not stored.
//!
//! The receiver listens only as long as the call to its agent lasts, so every way out of [`measure`] ends the stream.

use std::net::{IpAddr, SocketAddr};

use drover_proto::v1::{
    Host, MeasureTcpRequest, ReceiveTcpRequest, ReceiveTcpResponse, SendTcpRequest, TcpMeasurement,
};
use drover_proto::{ApiError, Code};
use drover_state::State;
use tokio::time::timeout;
use tonic::Streaming;

use super::host_checks::{AGENT_TIMEOUT, ask};
use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::not_found;
use crate::api::guests::console::{VmLocation, agent, agent_answer};

/// A stream lasts at most this fraction of a lease. Heartbeats are at most half a lease apart, so no lease expires even if
/// the stream delays all of them until its end.
const LEASE_DIVISOR: u64 = 4;

pub(crate) async fn measure(call: Call, request: MeasureTcpRequest) -> Result<TcpMeasurement, ApiError> {
    call.linearize().await?;
    let from = reachable_host(&call, "from", &request.from)?;
    let to = reachable_host(&call, "to", &request.to)?;
    if request.from == request.to {
        let message = format!(
            "from and to are both {}, expected two different hosts",
            request.to
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("to"));
    }
    let (sender, receiver) = (VmLocation::of_host(&from), VmLocation::of_host(&to));
    call.api.consensus.read(|state| check_path(state, &request))?;
    let duration_ms = stream_ms(call.api.consensus.read(|state| state.settings().lease_ms));

    let mut receiving = agent(&call, &receiver)?;
    let mut reports = ask(
        &receiver,
        receiving.receive_tcp(ReceiveTcpRequest { duration_ms }),
    )
    .await?;
    let ready = next_report(&receiver, &mut reports).await?;
    let addr = migration_addr(&to, ready.port).ok_or_else(|| incomplete(&receiver, "address"))?;
    let order = SendTcpRequest {
        addr: addr.to_string(),
        token: ready.token,
        duration_ms,
    };
    let mut sending = agent(&call, &sender)?;
    ask(&sender, sending.send_tcp(order)).await?;
    let last = next_report(&receiver, &mut reports).await?;
    last.measurement
        .ok_or_else(|| incomplete(&receiver, "measurement"))
}

fn stream_ms(lease_ms: u64) -> u64 {
    lease_ms / LEASE_DIVISOR
}

/// Refuses a stream while migrations take the other link, because its figure would be that of another path.
fn check_path(state: &State, request: &MeasureTcpRequest) -> Result<(), ApiError> {
    let MeasureTcpRequest { from, to } = request;
    if state.lost_migration_link(from, to).is_none() {
        return Ok(());
    }
    let message = format!("migrations from {from} to {to} avoid a lost link; see `ctl host check`");
    Err(ApiError::new(Code::HostUnreachable, message).field("to"))
}

fn reachable_host(call: &Call, field: &str, name: &str) -> Result<Host, ApiError> {
    let host = call.api.consensus.read(|state| state.host(name).cloned());
    let missing = "no host of this name is registered";
    let host = host.ok_or_else(|| not_found(Code::HostNotFound, field, name, missing))?;
    if !host.is_reachable() {
        return Err(ApiError::new(Code::HostUnreachable, format!("{name} is not reachable")).field(field));
    }
    Ok(host)
}

fn migration_addr(host: &Host, port: u32) -> Option<SocketAddr> {
    let ip: IpAddr = host.spec.as_ref()?.migration_ip.parse().ok()?;
    let port = u16::try_from(port).ok().filter(|port| *port != 0)?;
    Some(SocketAddr::new(ip, port))
}

/// The receiver's next report; an empty one if it has ended the call.
async fn next_report(
    receiver: &VmLocation,
    reports: &mut Streaming<ReceiveTcpResponse>,
) -> Result<ReceiveTcpResponse, ApiError> {
    let answer = timeout(AGENT_TIMEOUT, reports.message()).await;
    Ok(agent_answer(receiver, answer)?.unwrap_or_default())
}

fn incomplete(receiver: &VmLocation, what: &str) -> ApiError {
    let message = format!("the agent on {} has reported no {what}", receiver.host);
    ApiError::new(Code::Internal, message)
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{HostSpec, LostLink, NoteHostLink};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster_with_keepers};

    #[test]
    fn a_stream_that_delays_all_heartbeats_leaves_a_quarter_of_the_lease() {
        for lease_ms in [200, 2_000, 10_000, 3_600_000] {
            let silence_ms = lease_ms / 2 + stream_ms(lease_ms);
            assert_eq!(lease_ms - silence_ms, lease_ms / 4);
        }
    }

    #[test]
    fn no_stream_is_measured_on_a_link_that_migrations_avoid() {
        let mut state = cluster_with_keepers(2);
        for number in [1, 2] {
            let known = state.host(&format!("host{number}")).unwrap().spec.clone();
            let spec = HostSpec {
                agent_addr: format!("10.0.0.{number}:7101"),
                migration_ip: format!("10.0.0.{number}"),
                second_ip: format!("10.1.0.{number}"),
                ..known.unwrap()
            };
            apply(&mut state, Kind::RegisterHost(spec));
        }
        let request = MeasureTcpRequest {
            from: "host1".to_owned(),
            to: "host2".to_owned(),
        };
        for (lost, is_measured) in [(LostLink::Second, true), (LostLink::First, false)] {
            let (host, lost) = ("host1".to_owned(), lost.into());
            apply(&mut state, Kind::NoteHostLink(NoteHostLink { host, lost }));
            assert_eq!(check_path(&state, &request).is_ok(), is_measured);
        }
    }
}
