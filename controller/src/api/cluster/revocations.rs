//! Revokes certificates. `apply/access/revocations` in `drover_state` decides whether that would lock anybody out.

use std::time::Duration;

use drover_proto::revocation::REPLACED_CAS;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ListRevocationsRequest, ListRevocationsResponse, Revocation, RevokeCertificates,
    RevokeCertificatesRequest,
};
use drover_proto::{ApiError, Code};

use crate::api::Shared;
use crate::api::calls::on_leader::Call;

/// Margin for clock skew between the cluster and the machine that issues a certificate, in ms.
const CLOCK_MARGIN_MS: u64 = 250;

pub(crate) fn list(api: &Shared, _: &ListRevocationsRequest) -> Result<ListRevocationsResponse, ApiError> {
    let revocations = api.consensus.read(|state| state.revocations().entries.clone());
    Ok(ListRevocationsResponse { revocations })
}

pub(crate) async fn revoke(call: Call, asked: RevokeCertificatesRequest) -> Result<Revocation, ApiError> {
    let command = command(&call.api, &asked)?;
    let subject = command.subject.clone();
    call.propose(&asked.request_id, Kind::RevokeCertificates(command))
        .await?;
    if call.is_dry_run() {
        let entry = call.read_result(|state| state.revocations().get(&subject).cloned());
        return Ok(entry.unwrap_or_default());
    }
    Ok(await_end_of(&call.api, &subject).await.unwrap_or_default())
}

/// Returns the subject's revocation after waiting until a new certificate would be valid (dates are whole seconds).
pub(super) async fn await_end_of(api: &Shared, subject: &str) -> Option<Revocation> {
    let consensus = &api.consensus;
    let entry = consensus.read(|state| state.revocations().get(subject).cloned())?;
    let now_ms = consensus.read(|state| consensus.now_ms(state));
    if entry.issued_until_s == now_ms / 1_000 {
        tokio::time::sleep(Duration::from_millis(1_000 - now_ms % 1_000 + CLOCK_MARGIN_MS)).await;
    }
    Some(entry)
}

fn command(api: &Shared, asked: &RevokeCertificatesRequest) -> Result<RevokeCertificates, ApiError> {
    let invalid = |field, message: String| ApiError::new(Code::InvalidArgument, message).field(field);
    if asked.subject.is_empty() == asked.certificate.is_empty() {
        return Err(invalid(
            "subject",
            "expected either subject or certificate".to_owned(),
        ));
    }
    if asked.certificate.is_empty() {
        return Ok(RevokeCertificates {
            subject: asked.subject.clone(),
            owner: String::new(),
            anchor: api
                .credentials
                .successor_ca()
                .filter(|_| asked.subject == REPLACED_CAS),
        });
    }
    let given = drover_pki::certificate_info(&asked.certificate, &api.cluster)
        .map_err(|error| invalid("certificate", error.to_string()))?;
    if given.key.is_empty() {
        let message = format!(
            "the certificate belongs to {}, expected a user or monitor; use `ctl host remove` or `ctl controller remove`",
            given.owner
        );
        return Err(invalid("certificate", message));
    }
    Ok(RevokeCertificates {
        subject: given.key,
        owner: given.owner,
        anchor: None,
    })
}
