//! Keeps the host's certificate current: loads changed files, and requests a new certificate before the old one expires if
//! the cluster issues any.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{Credentials, PkiError, SigningRequest};
use drover_proto::ApiError;
use drover_proto::v1::RenewCertificateRequest;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::Config;
use crate::context::Context;
use crate::util::error_logger::ErrorLogger;

/// The folder for renewed certificates, in the data folder.
pub(crate) const RENEWED_FOLDER: &str = "identity";
/// Interval between checks of the certificate files, and retry delay after a failed renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout of one certificate renewal call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Loads the newest certificate: a renewed one or the one in the configuration.
pub fn load(config: &Config) -> Result<Credentials, PkiError> {
    Credentials::load_newest(
        &config.tls,
        &config.data_dir.join(RENEWED_FOLDER),
        &config.cluster_id,
    )
}

/// Reloads or renews the certificate whenever needed. Runs forever.
pub async fn keep_current(context: Arc<Context>) {
    let mut grants = context.grants.subscribe();
    let mut errors = ErrorLogger::new("certificate renewal");
    loop {
        let authority = grants.borrow_and_update().authority.clone();
        let outcome = refresh(&context, &authority).await;
        errors.log(outcome.as_ref().copied());
        // Renew at once if the cluster has a new certificate authority.
        let other = grants.wait_for(|now| now.authority != authority);
        // Ignore the result: after a timeout or a closed channel, the loop checks the certificate again.
        let _ = timeout(CHECK_INTERVAL, other).await;
    }
}

/// Loads changed files, and requests a new certificate if one is due.
async fn refresh(context: &Arc<Context>, authority: &[u8]) -> Result<(), ApiError> {
    let credentials = context.credentials.clone();
    let refreshed = blocking(move || credentials.refresh()).await;
    // Announce now: `refresh` reports changed files only once, and the renewal below may fail.
    if matches!(refreshed, Ok(true)) {
        announce(context);
    }
    if authority.is_empty() || !context.credentials.is_due(authority) {
        refreshed?;
        return Ok(());
    }
    let request = SigningRequest::new()?;
    let renewal = RenewCertificateRequest {
        host: context.config.name.clone(),
        boot_id: context.boot_id.clone(),
        installation: context.installation.clone(),
        signing_request: request.der().to_vec(),
    };
    let renew = context
        .controllers
        .call("renew the certificate", CALL_TIMEOUT, |mut client| {
            let renewal = renewal.clone();
            async move { Ok(client.renew_certificate(renewal).await?.into_inner()) }
        });
    let answer = renew.await?;
    let credentials = context.credentials.clone();
    blocking(move || credentials.renew(&request, &answer.certificate, &answer.authorities)).await?;
    announce(context);
    Ok(())
}

/// Tells the controllers and the keeper of a new certificate.
fn announce(context: &Context) {
    tracing::info!("loaded a new host certificate");
    context.register_again.notify_one();
    context.keeper.certificate_changed();
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PkiError> + Send + 'static,
) -> Result<T, PkiError> {
    spawn_blocking(work)
        .await
        .expect("the closure does not panic and the runtime is running")
}
