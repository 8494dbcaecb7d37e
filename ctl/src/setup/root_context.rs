//! Keeps the context of root on a controller's machine usable while controllers change and its certificate ages.
//!
//! A user's certificate cannot renew itself, or a stolen one would last for ever. Root can read the identity of this
//! machine's controller, and asks with that.

use std::path::Path;

use drover_pki::{Credentials, SigningRequest};
use drover_proto::{ApiError, rpc, v1};
use nix::unistd::geteuid;

use super::daemon_files::add_learned;
use super::files;
use crate::client::{CALL_TIMEOUT, Client, RetryPolicy};
use crate::context::{Context, Identity, MACHINE_CONTEXT};
use crate::failure::Result;
use crate::output::Output;

/// [`refresh`] for a set-up that is repeated on a controller. Call it before [`files::lock`], which a renewal takes.
pub(super) async fn refresh_if_set_up(out: Output) -> Result<()> {
    let path = Path::new(MACHINE_CONTEXT);
    if path.exists() && files::Member::find()?.is_some_and(|member| member.controller) {
        refresh(&mut Context::load(path, None)?, out).await?;
    }
    Ok(())
}

/// Adds the controllers that this machine's agent knows, and replaces a certificate that is old, unusable or of a replaced CA.
pub async fn refresh(context: &mut Context, out: Output) -> Result<()> {
    add_learned(context, files::DATA_DIR);
    let Identity::Certificate { cluster_id, tls } = &context.identity else {
        return Ok(());
    };
    let is_fresh =
        || Credentials::load(tls, cluster_id).is_ok_and(|own| !own.is_old() && !has_replaced_ca(&own));
    // Other files than those of the set-up are the administrator's.
    if *tls != files::admin_files() || !geteuid().is_root() || is_fresh() {
        return Ok(());
    }
    let alone = files::lock();
    // Another ctl may have renewed it meanwhile.
    if is_fresh() {
        return Ok(());
    }
    let unusable = Credentials::load(tls, cluster_id).err();
    let policy = match unusable {
        Some(_) => RetryPolicy::default(),
        None => RetryPolicy::ONE_ROUND,
    };
    let renewed = match alone {
        Ok(_held) => renew(&context.controllers, cluster_id, policy).await,
        Err(failure) => Err(failure),
    };
    let Err(mut failure) = renewed else {
        return Ok(());
    };
    let Some(why) = unusable else {
        let (file, cause) = (tls.cert.display(), failure.message);
        out.note(&format!("{file} is old and was not renewed: {cause}"));
        return Ok(());
    };
    failure.message = format!("{why}; it was not renewed: {}", failure.message);
    Err(failure)
}

/// Whether this machine's controller has a certificate of a later CA, whose chain is longer.
fn has_replaced_ca(own: &Credentials) -> bool {
    files::controller_certificates().iter().any(|pem| {
        drover_pki::certificate_info(pem, &own.identity().cluster)
            .is_ok_and(|controller| controller.authorities.len() > own.certificate().authorities.len())
    })
}

async fn renew(controllers: &[String], cluster_id: &str, policy: RetryPolicy) -> Result<()> {
    let scratch = files::Scratch::create()?;
    let as_controller = Context {
        controllers: controllers.to_vec(),
        identity: Identity::Certificate {
            cluster_id: cluster_id.to_owned(),
            tls: files::controller_files(cluster_id, &scratch)?,
        },
    };
    let key = SigningRequest::new().map_err(ApiError::from)?;
    let signing_request = key.der().to_vec();
    let request = v1::IssueAdminCertificateRequest { signing_request };
    let issued = Client::new(&as_controller)?
        .ask_with::<rpc::IssueAdminCertificate>(request, policy, CALL_TIMEOUT)
        .await?;
    files::replace_admin(&issued, &key, cluster_id, &scratch)
}
