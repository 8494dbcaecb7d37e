//! `ctl ca`: the cluster's certificate authority and the identities it issues. `create`, `issue` and `renew` need no cluster.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use drover_pki::{ClusterCa, IdentityKind};
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{ClusterView, RevocationView};

use super::{Global, Session};
use crate::client::Client;
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::text_file;
use crate::units::instant;

/// `ctl ca …`
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Create the CA of a new cluster: ca.pem and ca.key
    Create {
        /// Folder for the CA
        dir: PathBuf,
        /// ID of the cluster: lower-case letters, digits and '-'
        #[arg(long, value_name = "ID")]
        cluster: String,
    },
    /// Issue an identity: ca.pem, NAME.pem and NAME.key
    Issue {
        /// Folder of the CA
        dir: PathBuf,
        /// Kind of identity: controller, host, user or monitor (only reads metrics)
        #[arg(long, value_enum, hide_possible_values = true)]
        role: CaRole,
        /// Name of the controller, host, user or monitor
        #[arg(long)]
        name: String,
        /// Folder for the files
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Create a CA that replaces the current one; the cluster trusts both during the transition
    Renew {
        /// Folder of the current CA
        dir: PathBuf,
        /// Folder for the new CA
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Give the CA's key to the controllers, so that they renew all certificates
    Entrust {
        /// Folder of the CA
        dir: PathBuf,
    },
    /// Get the CA with its key from the controllers, for `issue` and `renew`; the audit log records this
    Export {
        /// Folder for the CA
        dir: PathBuf,
    },
    /// Revoke certificates; this cannot be undone
    Revoke {
        /// user/NAME, monitor/NAME or controller/NAME: all issued so far; ca: all of replaced CAs
        #[arg(required_unless_present = "file")]
        subject: Option<String>,
        /// Revoke only this certificate of a user or monitor
        #[arg(long, conflicts_with = "subject")]
        file: Option<PathBuf>,
        /// Revoke even if the cluster does not know the user or controller
        #[arg(long, conflicts_with = "file")]
        force: bool,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
    /// List the revoked certificates
    Revoked,
}

/// What an identity is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CaRole {
    /// A drover-controller
    Controller,
    /// A drover-agent and its VMMs
    Host,
    /// A person or a script with ctl
    User,
    /// A monitoring system that only reads metrics
    Monitor,
}

/// `ctl ca …`
pub async fn run(global: &Global, command: &CaCommand) -> Result<()> {
    let out = global.out();
    match command {
        CaCommand::Create { dir, cluster } => {
            check_vacant(dir)?;
            let ca = ClusterCa::create(cluster).map_err(ApiError::from)?;
            save(&ca, dir, "created", out)
        }
        CaCommand::Renew { dir, out: folder } => {
            check_vacant(folder)?;
            let ca = load(dir)?.successor().map_err(ApiError::from)?;
            save(&ca, folder, "created", out)
        }
        CaCommand::Export { dir } => {
            check_vacant(dir)?;
            check_no_certificate(dir)?;
            let client = Session::open(global).await?.client;
            let got = client
                .ask::<rpc::ExportAuthority>(v1::ExportAuthorityRequest {})
                .await?;
            let ca = ClusterCa::from_pem(&got.certificate, &got.chain, &got.key).map_err(ApiError::from)?;
            save(&ca, dir, "exported", out)
        }
        CaCommand::Entrust { dir } => entrust(&Session::open(global).await?, dir).await,
        CaCommand::Revoke {
            subject,
            file,
            force,
            consent,
        } => {
            let request = v1::RevokeCertificatesRequest {
                request_id: String::new(),
                subject: subject.clone().unwrap_or_default(),
                certificate: file
                    .as_deref()
                    .map(read_certificate)
                    .transpose()?
                    .unwrap_or_default(),
            };
            let session = Session::open(global).await?;
            if !force {
                check_known(&session.client, &request.subject).await?;
            }
            consent.ask_final(&match &subject {
                Some(subject) => format!("Revoke the certificates of {subject}"),
                None => "Revoke this certificate".to_owned(),
            })?;
            revoke(&session, request).await
        }
        CaCommand::Revoked => {
            let client = Session::open(global).await?.client;
            let all = client.ask::<rpc::ListRevocations>(Default::default()).await?;
            out.list_as(all.revocations, RevocationView::from)
        }
        CaCommand::Issue {
            dir,
            role,
            name,
            out: folder,
        } => {
            let role = match role {
                CaRole::Controller => IdentityKind::Controller,
                CaRole::Host => IdentityKind::Host,
                CaRole::User => IdentityKind::User,
                CaRole::Monitor => IdentityKind::Monitor,
            };
            check_free(folder, name)?;
            let ca = load(dir)?;
            let files = ca.issue_to(folder, role, name).map_err(ApiError::from)?;
            out.done(
                &files,
                &format!("issued {} and {}", files.cert.display(), files.key.display()),
            )
        }
    }
}

/// Whose files are `<name>.pem` and `<name>.key` writes over nobody's: of the authority itself there is no second copy.
fn check_free(folder: &Path, name: &str) -> Result<()> {
    if name == "ca" {
        let message = "invalid name \"ca\", it is reserved for the CA; choose another";
        return Err(CliError::new(Exit::Usage, "invalid_argument", message));
    }
    let key = folder.join(format!("{name}.key"));
    if key.exists() {
        let message = format!("{} already exists; choose another folder", key.display());
        return Err(CliError::new(Exit::Refused, "key_exists", message));
    }
    Ok(())
}

/// A new key under an old certificate would cut every member off.
fn check_vacant(dir: &Path) -> Result<()> {
    if dir.is_file() {
        let message = format!("{} is a file; name a folder for the CA", dir.display());
        return Err(CliError::with_code(Exit::Usage, Code::InvalidArgument, message));
    }
    if dir.join("ca.key").exists() {
        let message = format!(
            "{} already contains a ca.key; choose another folder",
            dir.display()
        );
        return Err(CliError::new(Exit::Refused, "ca_exists", message));
    }
    Ok(())
}

/// A folder with only a `ca.pem` belongs to an identity, such as /etc/drover. The CA's key must not be left among its files.
fn check_no_certificate(dir: &Path) -> Result<()> {
    if dir.join("ca.pem").exists() {
        let message = format!(
            "{} already contains a ca.pem; choose another folder",
            dir.display()
        );
        return Err(CliError::new(Exit::Refused, "ca_exists", message));
    }
    Ok(())
}

/// Reads the CA. If the folder lacks its key, the error names the way to get it.
fn load(dir: &Path) -> Result<ClusterCa> {
    ClusterCa::load(dir).map_err(|error| {
        let mut fault = ApiError::from(error);
        if matches!(dir.join("ca.key").try_exists(), Ok(false)) {
            fault.message += "; `ctl ca export FOLDER` gets the CA from the controllers";
        }
        fault.into()
    })
}

fn save(ca: &ClusterCa, dir: &Path, verb: &str, out: Output) -> Result<()> {
    ca.save(dir).map_err(ApiError::from)?;
    let (cert, key) = (dir.join("ca.pem"), dir.join("ca.key"));
    let made = serde_json::json!({ "cluster_id": ca.cluster(), "ca": cert, "key": key });
    let sentence = format!(
        "{verb} the CA of cluster {}: {} and ca.key, which must stay secret",
        ca.cluster(),
        cert.display()
    );
    out.done(&made, &sentence)
}

/// A private key that was named by mistake does not leave this machine.
fn read_certificate(path: &Path) -> Result<String> {
    let text = text_file::read(path)?;
    if text.contains("PRIVATE KEY") || !text.contains("BEGIN CERTIFICATE") {
        return Err(CliError::usage(format!(
            "invalid --file {}, expected a certificate in PEM without its key, such as NAME.pem",
            path.display()
        )));
    }
    Ok(text)
}

/// Refuses a name that the cluster has no record of: after a typing error, the leaked certificate would stay valid.
///
/// The controllers accept any name, because `ctl ca issue` creates certificates without them.
async fn check_known(client: &Client, subject: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(is_allowed);
    let (is_known, code, advice) = match subject.split_once('/').filter(|(_, name)| is_name(name)) {
        Some(("user", name)) => (
            is_known_user(client, name).await?,
            Code::UserNotFound,
            "compare the name with `ctl user list` and `ctl audit`",
        ),
        Some(("controller", name)) => {
            let cluster = client.ask::<rpc::GetCluster>(Default::default()).await?;
            (
                cluster.members.iter().any(|member| member.name == name),
                Code::ControllerNotFound,
                "compare the name with `ctl cluster status`",
            )
        }
        // Monitors are not recorded. The controllers check all other subjects.
        _ => return Ok(()),
    };
    if is_known {
        return Ok(());
    }
    let revoked = client.ask::<rpc::ListRevocations>(Default::default()).await?;
    if revoked.revocations.iter().any(|entry| entry.subject == subject) {
        return Ok(());
    }
    let message = format!(
        "nothing was revoked, because the cluster does not know {subject}: {advice}; if the name is right, add --force"
    );
    Err(ApiError::new(code, message).field("subject").into())
}

/// A user who has only a certificate is not in the list of users, but may be in the audit log.
async fn is_known_user(client: &Client, name: &str) -> Result<bool> {
    let users = client.ask::<rpc::ListUsers>(Default::default()).await?.users;
    if users.iter().any(|user| user.name == name) {
        return Ok(true);
    }
    let request = v1::ListAuditRequest {
        caller: format!("user/{name}"),
        ..Default::default()
    };
    let records = client.ask::<rpc::ListAudit>(request).await?.records;
    // A refused log-in may have a mistyped name as well.
    Ok(records.iter().any(|record| record.error.is_none()))
}

async fn revoke(session: &Session, request: v1::RevokeCertificatesRequest) -> Result<()> {
    let view = RevocationView::from(session.client.ask::<rpc::RevokeCertificates>(request).await?);
    let mut sentence = match (&view.owner, view.issued_until_s) {
        (Some(owner), _) => format!("revoked this certificate of {owner}"),
        (None, Some(until_s)) => format!(
            "revoked the certificates of {} issued until {}",
            view.subject,
            instant(until_s.saturating_mul(1_000))
        ),
        (None, None) => "revoked the replaced CAs and all their certificates".to_owned(),
    };
    if view.subject.starts_with(drover_proto::revocation::CONTROLLER) {
        sentence += "\nA member keeps its current certificate. If that key was lost, issue a new certificate and repeat this command";
    } else if let Some(user) = view.subject.strip_prefix("user/") {
        sentence += &format!("\nTokens and passwords stay valid; `ctl user set {user} --disable` ends those");
    } else if view.subject.starts_with("monitor/") {
        sentence += "\nThe cluster keeps no list of monitors: check the spelling, or revoke a certificate with --file";
    }
    session.out.done(&view, &sentence)
}

async fn entrust(session: &Session, dir: &Path) -> Result<()> {
    let ca = ClusterCa::load(dir).map_err(ApiError::from)?;
    let cluster = set_authority(&session.client, &ca).await?;
    let sentence = "the controllers now renew the certificates of all hosts and controllers";
    session.out.done(&ClusterView::from(cluster), sentence)
}

/// Gives the CA with its key to the controllers.
pub async fn set_authority(client: &Client, ca: &ClusterCa) -> Result<v1::Cluster> {
    let request = v1::SetAuthorityRequest {
        request_id: String::new(),
        authority: Some(v1::Authority {
            certificate: ca.cert_pem().to_owned(),
            chain: ca.chain_pem().to_owned(),
            key: ca.key_pem(),
            key_id: Vec::new(),
        }),
    };
    client.ask::<rpc::SetAuthority>(request).await
}
