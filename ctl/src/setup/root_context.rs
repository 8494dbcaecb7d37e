//! Keeps the context of root on a controller's machine usable while controllers change and its certificate ages.
//!
//! A user's certificate cannot renew itself, or a stolen one would last for ever. Root can read the identity of this
//! machine's controller, and asks with that.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use drover_pki::{Credentials, SigningRequest};
use drover_proto::{ApiError, rpc, v1};
use nix::fcntl::OFlag;
use nix::unistd::geteuid;

use super::files;
use crate::client::{CALL_TIMEOUT, Client, RetryPolicy};
use crate::context::{Context, Identity, MACHINE_CONTEXT};
use crate::failure::Result;
use crate::output::Output;

/// Where the agent stores the controllers' addresses, in [`files::DATA_DIR`].
const LEARNED_FILE: &str = "agent/controllers.json";
/// Most addresses that are taken from it; the agent stores no more.
const LEARNED_MAX: usize = 16;
/// Most bytes that are read from it.
const LEARNED_BYTES_MAX: u64 = 4 << 10;

/// Adds the controllers that this machine's agent knows.
pub(super) fn add_learned(context: &mut Context) {
    for addr in learned(&Path::new(files::DATA_DIR).join(LEARNED_FILE)).unwrap_or_default() {
        if !context.controllers.contains(&addr) {
            context.controllers.push(addr);
        }
    }
}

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
    add_learned(context);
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

/// The text of a regular file of at most `bytes_max`. A daemon may be compromised: its file may be a link, a pipe or endless.
pub(super) fn read_untrusted(path: &Path, bytes_max: u64) -> Option<String> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = File::options()
        .read(true)
        .custom_flags(flags.bits())
        .open(path)
        .ok()?;
    let about = file.metadata().ok()?;
    if !about.is_file() || about.len() > bytes_max {
        return None;
    }
    let mut text = String::new();
    file.take(bytes_max).read_to_string(&mut text).ok()?;
    Some(text)
}

/// The addresses in a file of the agent. A false address learns nothing, because only controllers pass the TLS handshake.
fn learned(path: &Path) -> Option<Vec<String>> {
    let text = read_untrusted(path, LEARNED_BYTES_MAX)?;
    let addrs: Vec<SocketAddr> = serde_json::from_str(&text).ok()?;
    // Without an IPv6 scope, which could make the whole context invalid.
    let plain = |addr: &SocketAddr| SocketAddr::new(addr.ip(), addr.port()).to_string();
    Some(addrs.iter().take(LEARNED_MAX).map(plain).collect())
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_few_addresses_in_a_small_plain_file_are_learned() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, pipe] = ["file", "link", "pipe"].map(|name| dir.path().join(name));
        let with = |addrs: &[&str]| {
            std::fs::write(&file, json!(addrs).to_string()).unwrap();
            learned(&file)
        };
        assert_eq!(with(&["example.org:7001"]), None);
        assert_eq!(with(&["10.0.0.2:7001"; 1000]), None);
        assert_eq!(with(&["10.0.0.2:7001"; 100]).unwrap().len(), LEARNED_MAX);
        assert_eq!(
            with(&["10.0.0.2:7001", "[fd00::3%2]:7001"]).unwrap(),
            ["10.0.0.2:7001", "[fd00::3]:7001"]
        );
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(learned(&link), None);
        nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
        assert_eq!(read_untrusted(&pipe, LEARNED_BYTES_MAX), None);
    }
}
