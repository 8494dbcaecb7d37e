//! Lets the probe write to each pool from each host that has it.
//!
//! ```text
//! first host:   boot ─► write ─► fencing ─► snapshot and restore
//! other hosts:  migrate there, or boot there if the CPU vendor differs ─► write
//! local pool:   migrate with the volume into the next host's local pool ─► write
//! ```
//!
//! All hosts use one volume, so each must find what the host before it has written.

use drover_proto::{rpc, v1};
use drover_views::ClusterPoolView;

use super::console::Observation;
use super::hosts::name_of;
use super::migrations::share_vendor;
use super::objects::{self, Disk};
use super::probe::{Probe, check_room, drop_if_harmed};
use super::report::{Check, Finding, Report, Subject, fault, has_failed, is_skipped, skipped};
use super::{Run, ceph_fencing, cleanup, fencing, snapshots};
use crate::failure::Result;

/// Fails if the objects of one pool cannot be removed, because the next pool needs their names.
pub async fn check(run: &Run, hosts: &[v1::Host], report: &mut Report) -> Result<()> {
    let pools = ClusterPoolView::list(hosts, &[]);
    if pools.is_empty() {
        for check in [Check::Write, Check::Fencing, Check::Snapshot] {
            report.add(check, Subject::default(), Err(skipped("no host has a pool")));
        }
    }
    for pool in &pools {
        cleanup::remove_probe(run).await?;
        report_unusable(hosts, &pool.name, report);
        let test = PoolTest {
            run,
            hosts,
            pool,
            probe: None,
            has_volume: false,
        };
        Box::pin(test.check(report)).await?;
    }
    Ok(())
}

/// A host that is configured with the pool, but does not offer it, has failed.
fn report_unusable(hosts: &[v1::Host], pool: &str, report: &mut Report) {
    for host in hosts.iter().filter(|host| host.is_reachable()) {
        let status = host.pools.iter().find(|status| status.name == pool);
        if let Some(status) = status.filter(|status| !status.problem.is_empty()) {
            let subject = Subject::pool(pool).on(name_of(host));
            report.add(Check::Write, subject, Err(fault(status.problem.as_str())));
        }
    }
}

/// The host's first local pool that is usable.
fn local_pool(host: &v1::Host) -> Option<&str> {
    let spec = host.spec.as_ref()?;
    spec.local_pools()
        .find(|own| spec.pools.iter().any(|pool| pool == own))
}

struct PoolTest<'a> {
    run: &'a Run,
    hosts: &'a [v1::Host],
    pool: &'a ClusterPoolView,
    /// The VM, while its guest is unharmed.
    probe: Option<Probe<'a>>,
    has_volume: bool,
}

impl<'a> PoolTest<'a> {
    async fn check(mut self, report: &mut Report) -> Result<()> {
        let (run, pool) = (self.run, self.pool);
        let offers = |host: &&v1::Host| pool.hosts.iter().any(|name| name == name_of(host));
        let members: Vec<&'a v1::Host> = self.hosts.iter().filter(offers).collect();
        let mut has_written = false;
        for &host in &members {
            let subject = || Subject::pool(&pool.name).on(name_of(host));
            let written = self.write_from(host).await;
            let (is_written, mut may_be_harmed) = (written.is_ok(), has_failed(&written));
            run.record(report, Check::Write, subject(), written).await?;
            if is_written
                && !has_written
                && let Some(probe) = &mut self.probe
            {
                has_written = true;
                let fenced = fencing::check(run, probe, pool, &members).await;
                run.record(report, Check::Fencing, Subject::pool(&pool.name), fenced)
                    .await?;
                let restored = snapshots::check(run, probe).await;
                // A restore that was not admitted leaves the VM stopped.
                may_be_harmed = restored.is_err();
                run.record(report, Check::Snapshot, subject(), restored).await?;
            }
            if may_be_harmed {
                drop_if_harmed(&mut self.probe).await;
            }
        }
        if !has_written {
            let unwritten = || Err(skipped("no host has written to the pool"));
            let fenced = match pool.kind.as_deref() {
                // This check needs no guest.
                Some("ceph") => ceph_fencing::check(run, &pool.name, &members).await,
                _ => unwritten(),
            };
            run.record(report, Check::Fencing, Subject::pool(&pool.name), fenced)
                .await?;
            report.add(Check::Snapshot, Subject::pool(&pool.name), unwritten());
        } else if let [owner] = members[..]
            && local_pool(owner) == Some(pool.name.as_str())
        {
            let moved = self.move_away(owner).await;
            run.record(report, Check::DiskMove, Subject::pool(&pool.name), moved)
                .await?;
        }
        Ok(())
    }

    async fn write_from(&mut self, host: &'a v1::Host) -> Result<Finding> {
        let (hosts, name) = (self.hosts, name_of(host));
        let can_migrate = |probe: &&mut Probe<'_>| {
            let mut sources = hosts.iter().filter(|source| name_of(source) == probe.host);
            sources.any(|source| share_vendor(source, host))
        };
        if let Some(probe) = self.probe.as_mut().filter(can_migrate) {
            let moved = probe.migrate(name, None).await?;
            let seen = probe.await_writes().await?;
            self.check_volume_stayed().await?;
            return Ok(with_writes(moved, &seen, " after a migration"));
        }
        check_room(self.run, name).await?;
        self.create_volume().await?;
        let flushed = match self.probe.take() {
            Some(earlier) => earlier.await_report().await?.sequence(),
            None => 0,
        };
        let probe = Probe::start(self.run, name, Disk::With).await?;
        let seen = probe.await_writes().await?;
        let found = seen.found_sequence.unwrap_or_default();
        if found < flushed {
            return Err(fault(format!(
                "the previous host flushed {flushed} blocks, but this one finds only {found}"
            )));
        }
        self.probe = Some(probe);
        Ok(with_writes(Finding::passed(""), &seen, ""))
    }

    /// A migration takes the volume to another pool if its target has lost this one. The next host then starts anew.
    async fn check_volume_stayed(&mut self) -> Result<()> {
        let volume = cleanup::find_volume(self.run).await?;
        let Some(moved) = volume.filter(|volume| volume.pool != self.pool.name) else {
            return Ok(());
        };
        (self.probe, self.has_volume) = (None, false);
        cleanup::remove_probe(self.run).await?;
        Err(fault(format!(
            "the host does not offer the pool any more, so the migration moved the volume to pool {}; see `ctl host check`",
            moved.pool
        )))
    }

    async fn create_volume(&mut self) -> Result<()> {
        if !self.has_volume {
            let request = v1::CreateVolumeRequest {
                request_id: String::new(),
                volume: Some(objects::volume(&self.pool.name)),
            };
            self.run.session.client.ask::<rpc::CreateVolume>(request).await?;
            self.has_volume = true;
        }
        Ok(())
    }

    /// Migrates the VM with its volume to the first suitable host after `owner`, as a drain would.
    async fn move_away(&mut self, owner: &v1::Host) -> Result<Finding> {
        let lost = || skipped("the guest did not survive the previous check");
        let probe = self.probe.as_mut().ok_or_else(lost)?;
        let hosts = self.hosts;
        let after = hosts.iter().filter(|host| name_of(host) > name_of(owner));
        let before = hosts.iter().filter(|host| name_of(host) < name_of(owner));
        for target in after.chain(before).filter(|host| share_vendor(host, owner)) {
            let Some(pool) = local_pool(target) else { continue };
            let moved = match probe.migrate(name_of(target), Some(pool)).await {
                Err(failure) if is_skipped(&failure) => continue,
                Err(failure) => return Err(failure.followed_by(&format!("the target was pool {pool}"))),
                Ok(moved) => moved,
            };
            let seen = probe.await_writes().await?;
            return Ok(with_writes(moved, &seen, &format!(" in {pool}")));
        }
        Err(skipped(
            "no other host with this CPU vendor has a local pool and room for the VM",
        ))
    }
}

/// Describes the guest's writes, unless the finding has a warning or a bandwidth limit to tell.
fn with_writes(mut finding: Finding, seen: &Observation, circumstance: &str) -> Finding {
    if finding.message.is_empty() {
        finding.message = format!("{} blocks flushed{circumstance}", seen.blocks_flushed());
    }
    finding
}
