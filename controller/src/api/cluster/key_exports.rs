//! Gives an administrator the keys that every controller has, so that no single machine's copy is needed.
//!
//! A key is returned only after its audit record is committed, and the record does not contain it. So a leader without a
//! majority returns none. If the answer is lost, the repeated request adds a second record.

use drover_proto::ApiError;
use drover_proto::levels::Since;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    Authority, ExportAuthorityRequest, ExportRecoveryKeyRequest, NoteAction, RecoveryKey,
};
use drover_state::levels::KEY_EXPORTS;

use crate::api::calls::on_leader::Call;

/// Controllers of a lower level cannot apply the audit record.
pub(crate) const LEVEL: Since = Since::new("export", KEY_EXPORTS);

/// Fails unless the log has accepted the record.
async fn record(call: &Call, action: Action) -> Result<(), ApiError> {
    let note = NoteAction {
        action: Some(action),
        ..NoteAction::default()
    };
    call.propose("", Kind::NoteAction(note)).await.map(drop)
}

pub(crate) async fn authority(call: Call, _: ExportAuthorityRequest) -> Result<Authority, ApiError> {
    call.linearize().await?;
    let ca = call.api.issuer()?;
    let key_id = ca.key_id()?;
    record(&call, Action::ExportAuthority(String::new())).await?;
    Ok(Authority {
        certificate: ca.cert_pem().to_owned(),
        chain: ca.chain_pem().to_owned(),
        key: ca.key_pem(),
        key_id,
    })
}

pub(crate) async fn recovery_key(
    call: Call,
    asked: ExportRecoveryKeyRequest,
) -> Result<RecoveryKey, ApiError> {
    call.linearize().await?;
    let stored = (call.api.consensus).read(|state| state.backup_store("name", &asked.name).cloned())?;
    record(&call, Action::ExportRecoveryKey(asked.name)).await?;
    Ok(RecoveryKey {
        key: stored.recovery_key,
    })
}
