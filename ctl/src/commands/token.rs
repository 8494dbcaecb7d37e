//! `ctl token list|create|revoke`, `ctl cluster join-token`.

use drover_proto::v1::{CreateTokenRequest, Token};
use drover_views::{CreatedJoinTokenView, CreatedTokenView, TokenView};

use super::Session;
use crate::args::{CreateTokenArgs, JoinTokenArgs, TokenCommand};
use crate::client::RetryPolicy;
use crate::failure::Result;
use crate::output::print;
use crate::setup::options::HostOptions;
use crate::units::instant;

/// `ctl token …`
pub async fn run(session: &Session, command: &TokenCommand) -> Result<()> {
    match command {
        TokenCommand::List { user } => {
            let tokens = session.client.tokens(user.as_deref().unwrap_or_default()).await?;
            session
                .out
                .list(&tokens.into_iter().map(TokenView::from).collect::<Vec<_>>())
        }
        TokenCommand::Create(args) => create(session, args).await,
        TokenCommand::Revoke { id } => {
            let view = TokenView::from(session.client.revoke_token(id).await?);
            let sentence = match view.user.as_str() {
                "" => format!("no machine can join with {id} any more"),
                user => format!("{id} of {user} is no longer accepted"),
            };
            session.out.done(&view, &sentence)
        }
    }
}

/// Standard output has only the token, for scripts; the rest is a note.
async fn create(session: &Session, args: &CreateTokenArgs) -> Result<()> {
    let token = Token {
        user: args.user.clone().unwrap_or_default(),
        description: args.description.clone(),
        roles: args.roles.clone(),
        ..Token::default()
    };
    let request = CreateTokenRequest {
        token: Some(token),
        valid_ms: u64::try_from(args.valid.as_millis()).unwrap_or(u64::MAX),
        ..CreateTokenRequest::default()
    };
    let view = CreatedTokenView::from(session.client.create_token(request).await?);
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
pub async fn create_join_token(session: &Session, args: &JoinTokenArgs) -> Result<()> {
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    let view = CreatedJoinTokenView::from(session.client.create_join_token(args).await?);
    if session.out.quiet && !session.out.json() {
        return print(&view.text);
    }
    session.out.note(&join_hint(args, &view));
    let command = HostOptions::of_this_machine(&view.text).join_command(&view.text, &hosts);
    session.out.done(&view, &command)
}

/// What to do with a new join token.
pub fn join_hint(args: &JoinTokenArgs, view: &CreatedJoinTokenView) -> String {
    let what = if args.controller { "controller" } else { "host" };
    let what = match args.uses {
        1 => format!("a {what}"),
        uses => format!("{uses} {what}s"),
    };
    format!(
        "To add {what}, type this there as root before {}:",
        instant(view.token.expires_ms)
    )
}
