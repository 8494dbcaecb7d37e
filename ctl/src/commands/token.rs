//! `ctl token list|create|revoke`, `ctl cluster join-token`.

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};
use drover_views::requests::{NewJoinToken, NewRole, NewToken};
use drover_views::{CreatedJoinTokenView, CreatedTokenView, TokenView};

use super::Session;
use super::user::parse_role;
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::Result;
use crate::output::print;
use crate::setup::options::HostOptions;
use crate::units::{instant, parse_up_to_days, to_ms};

/// `ctl token …`
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// List your tokens and sessions; administrators see those of all users
    #[command(alias = "ls")]
    List {
        /// Only tokens and sessions of this user
        #[arg(long)]
        user: Option<String>,
    },
    /// Create a token for a program and print it; it cannot be shown again
    Create(CreateTokenArgs),
    /// Revoke a token, or end a session
    #[command(alias = "rm")]
    Revoke {
        /// ID of the token
        id: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl token create …`
#[derive(Debug, Args)]
pub struct CreateTokenArgs {
    /// Purpose of the token
    pub description: String,
    /// Owner of the token [default: you]
    #[arg(long)]
    pub user: Option<String>,
    /// Limit the token to this role, e.g. viewer, or viewer:team=web; can be repeated [default: all roles of the user]
    #[arg(long = "role", value_name = "ROLE[:LABEL]", value_parser = parse_role)]
    pub roles: Vec<NewRole>,
    /// Lifetime of the token, e.g. 12h or 365d, at most two years
    #[arg(long, value_name = "DURATION", value_parser = parse_up_to_days::<730>, default_value = "90d")]
    pub valid: Duration,
}

/// `ctl cluster join-token`
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// Add the machines as controllers as well as hosts
    #[arg(long)]
    pub controller: bool,
    /// Number of machines that can join with the token
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: u32,
    /// Lifetime of the token, at most a week [default: 1h]
    #[arg(long, value_parser = parse_up_to_days::<7>, value_name = "DURATION")]
    pub valid: Option<Duration>,
}

/// `ctl token …`
pub async fn run(session: &Session, command: TokenCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    match command {
        TokenCommand::List { user } => {
            let request = v1::ListTokensRequest {
                allow_stale: false,
                user: user.unwrap_or_default(),
            };
            let tokens = client.ask::<rpc::ListTokens>(request).await?.tokens;
            session.out.list_as(tokens, TokenView::from)
        }
        TokenCommand::Create(args) => create(session, args).await,
        TokenCommand::Revoke { id, consent } => {
            consent.ask_final(&format!("Revoke token {id}"))?;
            let request = v1::RevokeTokenRequest {
                request_id,
                id: id.clone(),
            };
            let view = TokenView::from(client.ask::<rpc::RevokeToken>(request).await?);
            let sentence = match view.user.as_str() {
                "" => format!("no machine can join with {id} any more"),
                user => format!("{id} of {user} is no longer accepted"),
            };
            session.out.done(&view, &sentence)
        }
    }
}

/// Standard output has only the token, for scripts; the rest is a note.
async fn create(session: &Session, args: CreateTokenArgs) -> Result<()> {
    let CreateTokenArgs {
        description,
        user,
        roles,
        valid,
    } = args;
    let new = NewToken {
        user,
        description: Some(description),
        roles,
        valid_ms: Some(to_ms(valid)),
    };
    let view = CreatedTokenView::from(session.client.ask::<rpc::CreateToken>(new.into()).await?);
    if session.out.json() {
        return session.out.done(&view, "");
    }
    print(&view.text)?;
    let TokenView {
        id, user, expires_ms, ..
    } = &view.token;
    let until = instant(*expires_ms);
    session.out.note(&format!(
        "{id} is {user}'s until {until}; keep it secret, it is not shown again"
    ));
    Ok(())
}

/// Standard output has only the command to type, with `--quiet` only the token.
pub async fn create_join_token(session: &Session, args: JoinTokenArgs) -> Result<()> {
    let JoinTokenArgs {
        controller,
        uses,
        valid,
    } = args;
    let new = NewJoinToken {
        valid_ms: valid.map(to_ms),
        uses: Some(uses),
        controller,
    };
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    let view = CreatedJoinTokenView::from(session.client.ask::<rpc::CreateJoinToken>(new.into()).await?);
    if session.out.quiet && !session.out.json() {
        return print(&view.text);
    }
    session.out.note(&join_hint(controller, uses, &view));
    let command = HostOptions::of_this_machine(&view.text).join_command(&view.text, &hosts);
    session.out.done(&view, &command)
}

/// What to do with a new join token.
pub fn join_hint(controller: bool, uses: u32, view: &CreatedJoinTokenView) -> String {
    let what = if controller { "controller" } else { "host" };
    let what = match uses {
        1 => format!("a {what}"),
        uses => format!("{uses} {what}s"),
    };
    format!(
        "To add {what}, type this there as root before {}:",
        instant(view.token.expires_ms)
    )
}
