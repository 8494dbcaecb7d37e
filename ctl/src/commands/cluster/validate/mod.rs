//! `ctl cluster validate`: tests the cluster's own machines with a temporary VM of the probe guest.
//!
//! ```text
//! begin ─► import the probe ─► hosts ─► controllers ─► migrations ─► each pool ─┐
//!   │                                                   write, fencing,         ├─► end ─► summary
//!   │                                                   snapshot, disk move     │
//!   └───────────── Ctrl-C, or an error that prevents further checks ────────────┘
//! ```
//!
//! A failed check does not end the run. The run is an operation, so the cluster removes its objects, also if `ctl` is killed.

mod begin;
mod ceph_fencing;
mod cleanup;
mod console;
mod controllers;
mod fencing;
mod hosts;
mod migrations;
mod objects;
mod plain_tcp;
mod pools;
mod probe;
mod report;
mod snapshots;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{ImageChangeView, OperationState};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, Take};

use self::objects::{Disk, IDLE_VM};
use self::report::{Check, Finding, Outcome, Report, Subject, has_failed};
use crate::client::RetryPolicy;
use crate::commands::operation::driven::Driven;
use crate::commands::operation::follow;
use crate::commands::{Session, image};
use crate::dev::probe_file;
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::output::Output;
use crate::units::{parse_duration, parse_mib};
use crate::wait::{Deadline, Wait};

/// How often a run checks that the cluster is still in service.
const SERVICE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Memory sizes of the probe VM, in MiB. The guest needs some for itself.
const MEMORY_MIB: std::ops::RangeInclusive<u64> = 32..=drover_probe::MEMORY_GIB_MAX * 1024;

/// The default time limit of a step grows with the memory, so that a link of 1 Gbit/s suffices for a migration.
const TIMEOUT_S_PER_GIB: u64 = 15;
const DEFAULT_TIMEOUT_MIN: Duration = Duration::from_secs(120);

/// `ctl cluster validate …`
#[derive(Debug, Args)]
pub struct ValidateArgs {
    /// Memory of the probe VM, 32 MiB to 64 GiB; fast networks need more for an exact throughput
    #[arg(long, value_parser = parse_memory, default_value = "128MiB", value_name = "SIZE")]
    memory: u64,
    /// Fail a step, such as a start, a migration or the wait for an earlier validation, after this time [default: 15s per GiB, at least 2m]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
    /// Kernel of the probe guest [default: the one installed with ctl]
    #[arg(long, value_name = "FILE")]
    probe: Option<PathBuf>,
}

fn parse_memory(text: &str) -> std::result::Result<u64, String> {
    let mib = Some(parse_mib(text)?).filter(|mib| MEMORY_MIB.contains(mib));
    mib.ok_or_else(|| format!("expected {} to {} MiB", MEMORY_MIB.start(), MEMORY_MIB.end()))
}

fn default_timeout(memory_mib: u64) -> Duration {
    Duration::from_secs(memory_mib.div_ceil(1024) * TIMEOUT_S_PER_GIB).max(DEFAULT_TIMEOUT_MIN)
}

/// The context of all checks.
struct Run {
    /// Its calls belong to the operation. It is quiet, so that waits print nothing between the results.
    session: Session,
    /// ID of the operation.
    operation: String,
    /// The cluster at the beginning of the run.
    cluster: v1::Cluster,
    /// Name of the probe's image.
    image: String,
    memory_mib: u64,
    /// Time limit of each step.
    timeout: Duration,
}

impl Run {
    /// The deadline of a step that begins now.
    fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Adds the result of a check to the report. Fails instead if the check has failed and the operation no longer runs:
    /// the cluster then deletes the probe, so the failure says nothing about the hosts.
    async fn record(
        &self,
        report: &mut Report,
        check: Check,
        subject: Subject,
        found: Result<Finding>,
    ) -> Result<()> {
        let is_failure = has_failed(&found)
            || found
                .as_ref()
                .is_ok_and(|finding| finding.result == Outcome::Failed);
        if is_failure
            && let Ok(operation) = follow::get(&self.session.client, &self.operation).await
            && operation.state != OperationState::Running
        {
            return Err(follow::failure(&operation));
        }
        report.add(check, subject, found);
        Ok(())
    }

    /// The cluster's default limit of a blackout, in microseconds.
    fn blackout_us_max(&self) -> u64 {
        u64::from(self.cluster.settings.unwrap_or_default().max_downtime_ms) * 1_000
    }
}

/// `ctl cluster validate`
pub async fn run(session: Session, args: &ValidateArgs) -> Result<()> {
    let out = session.out;
    let timeout = args.timeout.unwrap_or_else(|| default_timeout(args.memory));
    let kernel = open_kernel(args.probe.as_deref()).await?;
    let caller = session.client.ask::<rpc::WhoAmI>(v1::WhoAmIRequest::default());
    check_role(&caller.await?)?;
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    check_in_service(&cluster)?;

    let mut interrupts = Interrupts::catch("validation")?;
    let begun = begin::begin(&session.client, out, Deadline::after(timeout));
    let operation = interrupts.during(Box::pin(begun)).await?;
    let run = Run {
        session: Session {
            client: operation.client()?,
            out: Output { quiet: true, ..out },
        },
        operation: operation.id().to_owned(),
        cluster,
        image: objects::new_image_name()?,
        memory_mib: args.memory,
        timeout,
    };
    if let Err(refusal) = cleanup::check_names_are_free(&run).await {
        // Nothing was created, and an operation that is not ended expires.
        let _ = end(&run, &operation, Some(&refusal), &mut interrupts).await;
        return Err(refusal);
    }

    let mut report = Report::new(out);
    let checks = Box::pin(validate(&run, kernel, &mut interrupts, &mut report));
    let ended = operation.during(checks).await;
    if ended
        .as_ref()
        .is_err_and(|failure| failure.exit == Exit::Interrupted)
    {
        report.note("removing the temporary objects (Ctrl-C again: stop waiting)");
    }
    let failed = report.judge().err();
    let failure = ended.as_ref().err().or(failed.as_ref());
    let removed = end(&run, &operation, failure, &mut interrupts).await;
    report.add(Check::Cleanup, Subject::default(), removed);
    report.finish(ended)
}

/// Ends the operation, and waits until the cluster has removed the temporary objects.
async fn end(
    run: &Run,
    operation: &Driven<'_>,
    failure: Option<&CliError>,
    interrupts: &mut Interrupts,
) -> Result<Finding> {
    let wait = Wait {
        sequel: String::new(),
        handles_interrupt: false,
        ..Wait::new(run.session.out, "the cleanup", run.deadline())
    };
    match interrupts.during(Box::pin(operation.end(failure, wait))).await {
        Ok(ended) => match follow::leftovers(&ended) {
            Some(left) => Ok(Finding::failed(left.message)),
            None => Ok(Finding::passed("the temporary objects are deleted")),
        },
        Err(failure) => Err(failure.followed_by(&operation.sequel())),
    }
}

async fn validate(
    run: &Run,
    kernel: Take<File>,
    interrupts: &mut Interrupts,
    report: &mut Report,
) -> Result<()> {
    let stored = image::upload(&run.session, &run.image, kernel, interrupts).await?;
    let stored = ImageChangeView::new(run.image.clone(), stored, Vec::new());
    for (host, reason) in stored.failures() {
        let message = format!("it cannot store the probe's image: {}", reason.message);
        let found = Ok(Finding::failed(message));
        run.record(report, Check::Host, Subject::host(host), found)
            .await?;
    }
    let reported = image::wait_until_reported(&run.session, &stored, "", run.deadline());
    interrupts.during(reported).await?;
    let request = v1::CreateVmRequest {
        spec: Some(objects::vm(run, IDLE_VM, Disk::Without)),
        ..v1::CreateVmRequest::default()
    };
    if let Err(failure) = run.session.client.ask::<rpc::CreateVm>(request).await {
        return Err(match failure.code == Code::NoHostFits.as_str() {
            true => failure.followed_by("if the hosts lack memory, give a smaller --memory"),
            false => failure,
        });
    }
    let checks = Box::pin(async {
        tokio::select! {
            // A shutdown also explains the checks that have just failed.
            ended = check_all(run, report) => service_refusal(run).await.map_or(ended, Err),
            refusal = await_end_of_service(run) => Err(refusal),
        }
    });
    interrupts.during(checks).await
}

/// No probe starts after a cluster shutdown has begun, so each check would only wait for its timeout.
async fn await_end_of_service(run: &Run) -> CliError {
    loop {
        tokio::time::sleep(SERVICE_POLL_INTERVAL).await;
        if let Some(refusal) = service_refusal(run).await {
            return refusal;
        }
    }
}

async fn service_refusal(run: &Run) -> Option<CliError> {
    let cluster = run.session.client.cluster(false, RetryPolicy::default()).await;
    check_in_service(&cluster.ok()?).err()
}

async fn check_all(run: &Run, report: &mut Report) -> Result<()> {
    let hosts = run.session.client.hosts(RetryPolicy::default()).await?;
    hosts::check(run, &hosts, report).await?;
    let synced = controllers::check(run).await;
    run.record(report, Check::Controllers, Subject::default(), synced)
        .await?;
    migrations::check(run, &hosts, report).await?;
    pools::check(run, &hosts, report).await
}

async fn open_kernel(given: Option<&Path>) -> Result<Take<File>> {
    let missing = || CliError::usage("the probe guest is not installed; give its file with --probe");
    let path = given
        .map(Path::to_owned)
        .or_else(probe_file)
        .ok_or_else(missing)?;
    let failed = |error| CliError::io(path.display(), &error);
    let metadata = tokio::fs::metadata(&path).await.map_err(failed)?;
    if !metadata.is_file() {
        return Err(CliError::usage(format!("{} is not a file", path.display())));
    }
    Ok(File::open(&path).await.map_err(failed)?.take(metadata.len()))
}

fn check_role(caller: &v1::WhoAmI) -> Result<()> {
    let suffices = |bound: &v1::RoleBinding| bound.role() >= v1::Role::Operator && bound.vms.is_empty();
    if caller.roles.iter().any(suffices) {
        return Ok(());
    }
    let message = format!(
        "{} needs the role operator for the whole cluster to validate it",
        caller.caller
    );
    Err(ApiError::new(Code::Denied, message).into())
}

/// Refuses a cluster in which no VM can start.
fn check_in_service(cluster: &v1::Cluster) -> Result<()> {
    if cluster.shutdown.is_some() {
        let message = "the cluster is shut down; run `ctl cluster start` first";
        return Err(ApiError::new(Code::ClusterShutdown, message).into());
    }
    if cluster.recovery.is_some() {
        let message = "the cluster is recovering from a backup; wait until this is complete";
        return Err(ApiError::new(Code::Recovering, message).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operator_of_the_whole_cluster_may_validate() {
        for (role, vms, exit) in [
            (v1::Role::Admin, "", None),
            (v1::Role::Operator, "", None),
            (v1::Role::Operator, "team=web", Some(Exit::Denied)),
            (v1::Role::VmUser, "", Some(Exit::Denied)),
        ] {
            let caller = v1::WhoAmI {
                roles: vec![v1::RoleBinding {
                    role: role.into(),
                    vms: vms.to_owned(),
                }],
                ..v1::WhoAmI::default()
            };
            assert_eq!(check_role(&caller).err().map(|failure| failure.exit), exit);
        }
    }

    #[test]
    fn memory_must_suit_the_probe() {
        assert_eq!(parse_memory("1G"), Ok(1024));
        assert_eq!(parse_memory("64G"), Ok(65_536));
        assert!(parse_memory("31").is_err() && parse_memory("65537").is_err());
    }

    #[test]
    fn the_default_timeout_suffices_for_a_link_of_one_gigabit() {
        assert_eq!(default_timeout(128), Duration::from_secs(120));
        for memory_mib in MEMORY_MIB {
            let bits = (memory_mib << 20) * 8;
            assert!(
                default_timeout(memory_mib).as_secs() * 1_000_000_000 > bits,
                "{memory_mib} MiB"
            );
        }
    }
}
