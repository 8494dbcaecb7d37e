//! `ctl events`: what happened, and with `--follow` what happens.

use std::time::Instant;

use clap::Args;
use drover_views::EventView;

use super::{Session, not_too_soon};
use crate::failure::Result;
use crate::output::{Streamed, print};

/// One long poll.
const WAIT_MS: u32 = 20_000;

/// `ctl events …`
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Wait for new events until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only events after this sequence number
    #[arg(long, default_value_t = 0, value_name = "SEQ")]
    pub after: u64,
    /// Only events of this object, e.g. vm/web or host/host1
    #[arg(long, value_name = "KIND/NAME")]
    pub of: Option<String>,
}

/// `ctl events`
pub async fn run(session: &Session, args: &EventsArgs) -> Result<()> {
    tokio::select! {
        ended = report(session, args) => ended,
        // Ctrl-C is how a person ends what never ends by itself.
        _ = tokio::signal::ctrl_c(), if args.follow => Ok(()),
    }
}

async fn report(session: &Session, args: &EventsArgs) -> Result<()> {
    let mut after = args.after;
    let mut past = Vec::new();
    let subject = args.of.as_deref().unwrap_or_default();
    loop {
        let wait_ms = if args.follow { WAIT_MS } else { 0 };
        let asked = Instant::now();
        let answer = session.client.events(subject, after, wait_ms).await?;
        let caught_up = answer.events.is_empty();
        for event in answer.events {
            after = after.max(event.seq);
            let event = EventView::from(event);
            // Without --follow the JSON form is one array, as of every other list.
            if session.out.json() && !args.follow {
                past.push(event);
            } else {
                session.out.stream(&event, &event.line())?;
            }
        }
        if !args.follow && (caught_up || after >= answer.last_seq) {
            break;
        }
        if caught_up {
            // Skip the events that did not match, or the leader would search them again at each change.
            after = after.max(answer.last_seq);
            not_too_soon(asked).await;
        }
    }
    if session.out.json() {
        let text = serde_json::to_string_pretty(&past).unwrap_or_else(|_| "[]".to_owned());
        print(&text)?;
    }
    Ok(())
}
