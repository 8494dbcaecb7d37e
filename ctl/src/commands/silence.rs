//! `ctl alert silence|unsilence|silences`.

use std::time::Duration;

use clap::Subcommand;
use drover_proto::rpc;
use drover_views::requests::{NewSilence, silence_deletion};
use drover_views::{DeletedSilencesView, SilenceView};

use super::Session;
use crate::failure::Result;
use crate::units::{instant, parse_up_to_days, to_ms};

/// The commands of `ctl alert` about silences.
#[derive(Debug, Subcommand)]
pub enum SilenceCommand {
    /// Send no notifications about a subject for some time
    Silence {
        /// Subject of the problems, e.g. host/host3, vm/db or cluster
        subject: String,
        /// Duration of the silence, e.g. 2h or 7d
        #[arg(long = "for", value_parser = parse_up_to_days::<365>, value_name = "DURATION")]
        duration: Duration,
        /// Only problems of this kind, e.g. host_down [default: all]
        #[arg(long)]
        kind: Option<String>,
        /// Reason, for other operators
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
    },
    /// End the silences of a subject
    Unsilence {
        /// Subject of the silences, e.g. host/host3
        subject: String,
        /// Only the silence that is listed with this kind
        #[arg(long)]
        kind: Option<String>,
    },
    /// List the silences
    Silences,
}

/// `ctl alert silence|unsilence|silences`
pub(crate) async fn run(session: &Session, command: SilenceCommand) -> Result<()> {
    let (client, out) = (&session.client, session.out);
    match command {
        SilenceCommand::Silence {
            subject,
            duration,
            kind,
            comment,
        } => {
            let silence = NewSilence {
                subject,
                kind,
                duration_ms: to_ms(duration),
                comment,
            };
            let view = SilenceView::from(client.ask::<rpc::SetSilence>(silence.into()).await?);
            out.done(
                &view,
                &format!("{} silenced until {}", covered(&view), instant(view.until_ms)),
            )
        }
        SilenceCommand::Unsilence { subject, kind } => {
            let request = silence_deletion(subject, kind);
            let view = DeletedSilencesView::from(client.ask::<rpc::DeleteSilences>(request).await?);
            let ended = |silence: &SilenceView| format!("silence of {} ended", covered(silence));
            let lines: Vec<String> = view.silences.iter().map(ended).collect();
            out.done(&view, &lines.join("\n"))
        }
        SilenceCommand::Silences => {
            let silences = client
                .ask::<rpc::ListSilences>(Default::default())
                .await?
                .silences;
            out.list_as(silences, SilenceView::from)
        }
    }
}

/// `host/host3`, or `host/host3 (host_down)`
fn covered(silence: &SilenceView) -> String {
    match &silence.kind {
        Some(kind) => format!("{} ({kind})", silence.subject),
        None => silence.subject.clone(),
    }
}
