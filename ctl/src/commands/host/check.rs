//! `ctl host check`

use drover_proto::{rpc, v1};
use drover_views::{CheckResult, HostChecksView};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::client::{CHECK_TIMEOUT, Client, RetryPolicy};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::text::one_line;

/// Hosts that are checked at the same time.
pub const CONCURRENT_MAX: usize = 16;

/// Checks one host or all; with `all`, also lists the checks that have passed.
pub async fn run(session: &Session, host: Option<&str>, all: bool) -> Result<()> {
    let client = &session.client;
    let names: Vec<String> = match host {
        Some(host) => vec![host.to_owned()],
        None => names(client).await?,
    };
    let checks = stream::iter(&names).map(|name| inspect(client, name));
    let hosts: Vec<HostChecksView> = checks.buffered(CONCURRENT_MAX).try_collect().await?;
    report(session, &hosts, all)
}

/// The names of all hosts.
pub async fn names(client: &Client) -> Result<Vec<String>> {
    let hosts = client.hosts(RetryPolicy::default()).await?.into_iter();
    Ok(hosts.filter_map(|host| Some(host.spec?.name)).collect())
}

/// Prints the results, and fails if a check has failed.
pub fn report(session: &Session, hosts: &[HostChecksView], all: bool) -> Result<()> {
    let texts: Vec<String> = hosts.iter().map(|host| text(host, all)).collect();
    match texts.is_empty() {
        true => session.out.done(&hosts, "the cluster has no hosts")?,
        false => session.out.done(&hosts, &texts.join("\n"))?,
    }
    let failed = hosts.iter().filter(|host| count(host, CheckResult::Failed) > 0);
    let failed: Vec<&str> = failed.map(|host| host.host.as_str()).collect();
    if failed.is_empty() {
        return Ok(());
    }
    let message = format!("checks have failed on {}", failed.join(", "));
    Err(CliError::new(Exit::Failed, "check_failed", message))
}

/// Runs the checks of one host.
pub async fn inspect(client: &Client, host: &str) -> Result<HostChecksView> {
    let request = v1::CheckHostRequest {
        name: host.to_owned(),
    };
    let answer = client.ask_with::<rpc::CheckHost>(request, RetryPolicy::default(), CHECK_TIMEOUT);
    Ok(answer.await?.into())
}

/// The number of checks with this result.
pub fn count(host: &HostChecksView, result: CheckResult) -> usize {
    host.checks.iter().filter(|check| check.result == result).count()
}

/// A summary, then each problem with its remedy. Lines are not wrapped, so that commands can be copied.
pub fn text(host: &HostChecksView, all: bool) -> String {
    let counts = [CheckResult::Failed, CheckResult::Warning, CheckResult::Ok]
        .map(|result| (count(host, result), result));
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<String> = counts
        .map(|counted| match counted {
            (count @ 2.., CheckResult::Warning) => format!("{count} warnings"),
            (count, result) => format!("{count} {result}"),
        })
        .collect();
    let mut text = format!("{}: {}", host.host, counts.join(", "));
    let checks = host.checks.iter();
    for check in checks.filter(|check| all || check.result != CheckResult::Ok) {
        let message = one_line(&check.message);
        text += &format!("\n  {:<8} {:<11} {message}", check.result, check.check);
        if let Some(remedy) = &check.remedy {
            text += &format!("\n{:22} fix: {}", "", one_line(remedy));
        }
    }
    text
}
