//! `ctl audit`: who changed what.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use drover_proto::rpc;
use drover_proto::v1::{AuditRecord, ListAuditRequest};
use drover_views::{AuditView, prefixed};

use super::Session;
use crate::failure::Result;
use crate::output::{Format, Output, Streamed};
use crate::units::{parse_days, to_ms};

/// Between two looks for new records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `ctl audit …`
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Wait for new changes until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Only changes by this user
    #[arg(long)]
    pub user: Option<String>,
    /// Only changes to this object, e.g. vm/web or host/host1
    #[arg(long, value_name = "KIND/NAME")]
    pub of: Option<String>,
    /// Only changes within this time, e.g. 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_days)]
    pub since: Option<Duration>,
    /// Print each change as a JSON object on one line, for archiving
    #[arg(long)]
    pub export: bool,
}

/// `ctl audit`
pub async fn run(session: &Session, args: &AuditArgs) -> Result<()> {
    let asked = ListAuditRequest {
        caller: prefixed("user/", args.user.as_ref()),
        subject: args.of.clone().unwrap_or_default(),
        ..ListAuditRequest::default()
    };
    let lines = Output {
        format: if args.export {
            Format::Json
        } else {
            session.out.format
        },
        ..session.out
    };
    let (past, last) = past(session, &asked, since_ms(args.since)).await?;
    if !args.follow && !args.export {
        return session.out.list(&past);
    }
    for record in &past {
        lines.stream(record, &record.line())?;
    }
    if !args.follow {
        return Ok(());
    }
    tokio::select! {
        ended = follow(session, &asked, last, lines) => ended,
        // Ctrl-C is how a person ends what never ends by itself.
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

fn since_ms(since: Option<Duration>) -> u64 {
    let Some(since) = since else { return 0 };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    to_ms(now.saturating_sub(since))
}

/// All records since then, oldest first, and the number of the newest one. The cluster gives the newest first.
async fn past(session: &Session, asked: &ListAuditRequest, since_ms: u64) -> Result<(Vec<AuditView>, u64)> {
    let (mut records, mut before_seq, mut last_seq) = (Vec::new(), 0, None);
    loop {
        let page = ListAuditRequest {
            before_seq,
            ..asked.clone()
        };
        let answer = session.client.ask::<rpc::ListAudit>(page).await?;
        let last_seq = *last_seq.get_or_insert(answer.last_seq);
        let is_recent = |record: &AuditRecord| record.time_ms >= since_ms;
        let oldest = answer
            .records
            .last()
            .map(|record| (record.seq, is_recent(record)));
        records.extend(answer.records.into_iter().filter(is_recent).map(AuditView::from));
        match oldest {
            Some((seq, true)) if seq > answer.first_seq => before_seq = seq,
            _ => {
                records.reverse();
                return Ok((records, last_seq));
            }
        }
    }
}

/// Prints what comes after the record `last`. Never ends by itself.
async fn follow(session: &Session, asked: &ListAuditRequest, mut last: u64, lines: Output) -> Result<()> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let page = ListAuditRequest {
            after_seq: Some(last),
            ..asked.clone()
        };
        let answer = session.client.ask::<rpc::ListAudit>(page).await?;
        for record in answer.records.into_iter().map(AuditView::from) {
            lines.stream(&record, &record.line())?;
            last = record.seq;
        }
    }
}
