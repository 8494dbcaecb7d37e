//! `ctl notify add|set|list|test|remove`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::rpc::{self, Rpc};
use drover_proto::v1;
use drover_views::requests::{NotifyCredentials, NotifyTargetSettings};
use drover_views::{NotifyFormat, NotifySeverity, NotifyTargetView, SmtpSecurity};

use super::backup::{ca_file, credentials};
use super::{Session, parse_name};
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::{CliError, Result};
use crate::units::{instant, parse_days, to_ms};

/// Time limit of a request for which the leader sends a test. It exceeds the leader's, because a retry would send again.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// `ctl notify …`
#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Add a mail address or a webhook, if it accepts a test message
    Add {
        /// Name of the target
        #[arg(value_parser = parse_name)]
        name: String,
        #[arg(help = "mailto:ADDRESS[,ADDRESS], or the URL of a webhook")]
        url: String,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Change the settings or the credentials of a target, and test those that its server sees
    Set(SetArgs),
    /// List the targets
    #[command(alias = "ls")]
    List,
    /// Send a test message or a heartbeat from the leader
    Test {
        /// Name of the target
        name: String,
    },
    /// Remove a target
    #[command(alias = "rm", alias = "delete")]
    Remove {
        /// Name of the target
        #[arg(value_parser = parse_name)]
        name: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl notify set …`
#[derive(Debug, Args)]
pub struct SetArgs {
    /// Name of the target
    name: String,
    /// New mailto: addresses, or new URL of the webhook
    #[arg(long)]
    url: Option<String>,
    /// Remove the login or the token
    #[arg(long, conflicts_with = "credentials")]
    no_credentials: bool,
    /// Trust only the system's certificates again
    #[arg(long, conflicts_with = "ca")]
    no_ca: bool,
    /// Send problems instead of heartbeats
    #[arg(long, conflicts_with = "heartbeat")]
    no_heartbeat: bool,
    /// Send no test, e.g. while the server is down
    #[arg(long)]
    skip_test: bool,
    #[command(flatten)]
    settings: SettingsArgs,
}

/// The options of `ctl notify add` and `ctl notify set`.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// Mail server, e.g. smtp.example.com:587
    #[arg(long, value_name = "HOST:PORT")]
    smtp: Option<String>,
    /// auto, starttls, tls or none; auto is TLS on port 465, else STARTTLS [new target: auto]
    #[arg(long, value_enum, hide_possible_values = true, value_name = "MODE")]
    smtp_security: Option<SmtpSecurity>,
    /// Sender of the mails [new target: the login if it is an address, else the first recipient]
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// File with username= and password= lines, or with a token= line
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Profile in the credentials file [default: its only profile, or "default"]
    #[arg(long, requires = "credentials", value_name = "NAME")]
    profile: Option<String>,
    /// Also trust the certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Format of a webhook: json, slack, teams, discord or ntfy [new target: teams or discord by the URL, else json]
    #[arg(long, value_enum, hide_possible_values = true)]
    format: Option<NotifyFormat>,
    /// Lowest severity that is sent: warning or critical [new target: warning]
    #[arg(long, value_enum, hide_possible_values = true)]
    severity: Option<NotifySeverity>,
    /// Call the URL at this interval, e.g. 5m, instead of sending problems
    #[arg(long, value_parser = parse_days, value_name = "INTERVAL")]
    heartbeat: Option<Duration>,
}

impl SettingsArgs {
    /// Reads the files that the options name.
    fn read(self, url: Option<String>) -> Result<NotifyTargetSettings> {
        let profile = self.profile.as_deref();
        let login = self
            .credentials
            .map(|path| credentials::read_login(&path, profile));
        Ok(NotifyTargetSettings {
            url,
            credentials: login.transpose()?,
            format: self.format,
            severity: self.severity,
            heartbeat_ms: self.heartbeat.map(to_ms),
            smtp_server: self.smtp,
            smtp_security: self.smtp_security,
            from: self.from,
            ca_pem: self.ca.as_deref().map(ca_file::read).transpose()?,
            skip_test: None,
        })
    }
}

/// `ctl notify …`
pub async fn run(session: &Session, command: NotifyCommand) -> Result<()> {
    let (client, out) = (&session.client, session.out);
    match command {
        NotifyCommand::Add { name, url, settings } => {
            let request = settings.read(Some(url))?.create(name);
            with_test::<rpc::SetNotifyTarget>(session, request, "added").await
        }
        NotifyCommand::Set(args) => {
            let mut settings = args.settings.read(args.url)?;
            settings.credentials = settings
                .credentials
                .or(args.no_credentials.then(NotifyCredentials::default));
            settings.ca_pem = settings.ca_pem.or(args.no_ca.then(String::new));
            settings.heartbeat_ms = settings.heartbeat_ms.or(args.no_heartbeat.then_some(0));
            let unchanged = NotifyTargetSettings::default().change(args.name.clone());
            let mut request = settings.change(args.name);
            if request == unchanged {
                return Err(CliError::usage(
                    "specify a setting to change, see `ctl notify set --help`; `ctl notify test` sends a test",
                ));
            }
            request.skip_test = args.skip_test;
            let asked =
                client.ask_with::<rpc::SetNotifyTarget>(request, RetryPolicy::default(), TEST_TIMEOUT);
            let view = NotifyTargetView::from(asked.await?);
            out.done(&view, &format!("target {} changed", view.name))
        }
        NotifyCommand::List => {
            let targets = client
                .ask::<rpc::ListNotifyTargets>(Default::default())
                .await?
                .targets;
            let views: Vec<NotifyTargetView> = targets.into_iter().map(Into::into).collect();
            out.list(&views)?;
            for view in &views {
                if let (Some(failure), Some(since_ms)) = (&view.failure, view.failing_since_ms) {
                    out.note(&format!(
                        "{}: failing since {}: {failure}",
                        view.name,
                        instant(since_ms)
                    ));
                }
            }
            Ok(())
        }
        NotifyCommand::Test { name } => {
            with_test::<rpc::TestNotifyTarget>(session, v1::TestNotifyTargetRequest { name }, "tested").await
        }
        NotifyCommand::Remove { name, consent } => {
            consent.ask_final(&format!("Remove notification target {name}"))?;
            let request_id = String::new();
            let request = v1::RemoveNotifyTargetRequest { request_id, name };
            let view = NotifyTargetView::from(client.ask::<rpc::RemoveNotifyTarget>(request).await?);
            out.done(&view, &format!("target {} removed", view.name))
        }
    }
}

/// Calls a method for which the leader sends a test, and prints the result.
async fn with_test<R>(session: &Session, request: R::Request, done: &str) -> Result<()>
where
    R: Rpc<Response = v1::NotifyTargetStatus>,
{
    let asked = session
        .client
        .ask_with::<R>(request, RetryPolicy::default(), TEST_TIMEOUT);
    let view = NotifyTargetView::from(asked.await?);
    let sent = if view.heartbeat_ms.is_some() {
        "heartbeat"
    } else {
        "test message"
    };
    let sentence = format!("target {} {done}; its server accepted a {sent}", view.name);
    session.out.done(&view, &sentence)
}
