//! The checks of `ctl host check`, as one result for each host.

use drover_proto::{FENCING_CHECK, v1};
use drover_views::{CheckResult, HostCheckView, HostChecksView};
use futures_util::{StreamExt, stream};

use super::Run;
use super::report::{Check, Finding, Outcome, Report, Subject, skipped};
use crate::commands::host::check::{CONCURRENT_MAX, inspect};
use crate::failure::Result;

pub fn name_of(host: &v1::Host) -> &str {
    host.spec.as_ref().map_or("", |spec| &spec.name)
}

pub async fn check(run: &Run, hosts: &[v1::Host], report: &mut Report) -> Result<()> {
    let checks = stream::iter(hosts).map(|host| async move { (host, check_one(run, host).await) });
    let mut checks = checks.buffered(CONCURRENT_MAX);
    while let Some((host, found)) = checks.next().await {
        run.record(report, Check::Host, Subject::host(name_of(host)), found)
            .await?;
    }
    Ok(())
}

/// The agent's checks have short time limits, so a failure must occur twice. Otherwise it is a warning.
async fn check_one(run: &Run, host: &v1::Host) -> Result<Finding> {
    if host.state() != v1::HostState::Up && host.cordon.is_some() {
        return Err(skipped("it is cordoned and down"));
    }
    let first = summarize(&inspect(&run.session.client, name_of(host)).await?);
    if first.result != Outcome::Failed {
        return Ok(first);
    }
    let second = summarize(&inspect(&run.session.client, name_of(host)).await?);
    if second.result == Outcome::Failed {
        return Ok(second);
    }
    let message = format!("only the first of two attempts failed: {}", first.message);
    Ok(Finding::new(Outcome::Warning, message))
}

fn summarize(host: &HostChecksView) -> Finding {
    // The file of an earlier run's volume may still exist, and then nothing locks it.
    let checks = || host.checks.iter().filter(|check| check.check != FENCING_CHECK);
    let with = |result: CheckResult| checks().filter(move |check| check.result == result);
    let failures: Vec<String> = with(CheckResult::Failed).map(with_remedy).collect();
    if !failures.is_empty() {
        return Finding::failed(failures.join("\n"));
    }
    let mut warnings: Vec<&str> = with(CheckResult::Warning).map(|check| &*check.check).collect();
    warnings.dedup();
    if warnings.is_empty() {
        return Finding::passed(format!("{} checks", checks().count()));
    }
    let message = format!("{}; see `ctl host check {}`", warnings.join(", "), host.host);
    Finding::new(Outcome::Warning, message)
}

/// The check's name and message, with its remedy if it has one.
pub fn with_remedy(check: &HostCheckView) -> String {
    let remedy = check.remedy.as_ref().map(|remedy| format!("; fix: {remedy}"));
    format!("{}: {}{}", check.check, check.message, remedy.unwrap_or_default())
}
