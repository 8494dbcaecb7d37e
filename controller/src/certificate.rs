//! Reloads the controller's certificate when its files change, and renews it if the cluster holds the CA key.
//!
//! Every controller has the authority's key in its state and can sign its own certificate.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, IdentityKind, SigningRequest};
use drover_proto::ApiError;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use crate::api::believed;
use crate::consensus::Consensus;

/// How often the files are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Periodically reloads the certificate and renews it when due. Never returns.
pub(crate) async fn run(consensus: Consensus, credentials: Arc<Credentials>) {
    let mut changed = consensus.changed();
    let mut reported = None;
    loop {
        let authority = consensus.read(|state| state.authority_id().to_vec());
        let refreshed = {
            let (consensus, credentials) = (consensus.clone(), credentials.clone());
            spawn_blocking(move || refresh(&consensus, &credentials)).await
        };
        let fault = refreshed.expect("refreshing does not panic").err();
        if let Some(fault) = fault.as_ref().filter(|fault| reported.as_ref() != Some(*fault)) {
            tracing::error!("cannot renew this controller's certificate: {fault}");
        }
        reported = fault;
        // End the wait early if the CA changes, so that the new CA takes effect immediately.
        let until = Instant::now() + CHECK_INTERVAL;
        let is_same = || consensus.read(|state| state.authority_id() == authority);
        while is_same()
            && timeout_at(until, changed.changed())
                .await
                .is_ok_and(|still| still.is_ok())
        {}
    }
}

/// Keeps this controller from calling servers with revoked certificates.
pub(crate) async fn follow_revocations(consensus: Consensus, credentials: Arc<Credentials>) {
    let mut changed = consensus.changed();
    loop {
        consensus.read(|state| {
            if state.revocations().daemon_revision != credentials.revocations().daemon_revision {
                credentials.set_revocations(state.revocations().of_daemons());
            }
        });
        if changed.changed().await.is_err() {
            return;
        }
    }
}

fn refresh(consensus: &Consensus, credentials: &Credentials) -> Result<(), ApiError> {
    // Report unusable files, and renew the certificate anyway.
    let refreshed = credentials.refresh();
    if matches!(refreshed, Ok(true)) {
        tracing::info!("reloaded this controller's certificate");
    }
    let authority = consensus.read(|state| state.authority().cloned());
    let Some(authority) = authority.filter(|authority| credentials.is_due(&authority.key_id)) else {
        return Ok(refreshed.map(drop)?);
    };
    let request = SigningRequest::new()?;
    let name = &credentials.identity().name;
    let issue_floor_s = consensus.read(|state| state.issue_floor_s());
    let ca = believed(&authority, credentials)?.with_issue_floor(issue_floor_s);
    let certificate = ca.sign(IdentityKind::Controller, name, request.der())?;
    credentials.renew(&request, &certificate, &authority.certificate)?;
    tracing::info!("renewed this controller's certificate");
    Ok(())
}
