//! The VMM's part in a migration: the agent's calls, and what the engines of source and target report.
//!
//! An engine may outlive its migration. The source's checks its cancel flag before each step, so it changes nothing of
//! a later migration, which cannot begin before the engine has ended.

use std::net::SocketAddr;
use std::time::Instant;

use drover_migration::convergence::{Costs, Flush};
use drover_migration::target::Received;
use drover_node_agent::vmm::id::migration_number;
use drover_proto::v1::{MigrationPhase, OutcomeRequest, Progress, VmmMigration};
use drover_proto::{ApiError, Code};
use tokio::sync::watch;

use super::fates::Cause;
use super::instance::Core;

/// A migration of this VMM, as source or target.
pub struct Migration {
    report: VmmMigration,
    cancelled: watch::Sender<bool>,
    /// For a source: a user has asked for post-copy.
    pub post_copy_requested: bool,
    /// For a source: the target still fetches pages from it.
    pub serving: bool,
    /// For a target: its agent has said that the source has ended.
    pub source_ended: bool,
}

/// The state of a VMM's migrations.
#[derive(Default)]
pub struct Migrations {
    pub current: Option<Migration>,
    /// No migration up to this number may start: the call to start one can arrive late.
    aborted_up_to: Option<u64>,
    /// An engine runs, perhaps for a migration that was aborted.
    pub engine_busy: bool,
    /// Percent of its time that the guest is held back.
    pub throttle: u32,
    /// For a target: its address as it is reported.
    pub listen_addr: String,
    /// For the target of an upgrade: the address that stands for its Unix socket.
    pub local_addr: Option<SocketAddr>,
    /// For a target that has not run: the receipt so far.
    received: Option<Received>,
    running_since: Option<Instant>,
}

impl Migrations {
    /// Begins a migration, whose engine is about to start.
    pub fn begin(&mut self, id: &str, outgoing: bool) {
        self.engine_busy = true;
        self.current = Some(Migration {
            report: VmmMigration {
                id: id.to_owned(),
                outgoing,
                ..VmmMigration::default()
            },
            cancelled: watch::Sender::new(false),
            post_copy_requested: false,
            serving: false,
            source_ended: false,
        });
    }

    /// The cancel flag of the migration that has just begun.
    pub fn cancel_flag(&self) -> watch::Receiver<bool> {
        let current = self.current.as_ref().expect("a migration has begun");
        current.cancelled.subscribe()
    }

    /// Cancels the engine.
    pub fn cancel(&self) {
        if let Some(migration) = &self.current {
            migration.cancelled.send_replace(true);
        }
    }

    /// The report for the agent.
    pub fn report(&self) -> Option<VmmMigration> {
        self.current.as_ref().map(|migration| migration.report.clone())
    }

    /// Percent of its time that the guest runs, at least 1.
    pub fn speed_percent(&self) -> u64 {
        100 - u64::from(self.throttle)
    }

    fn outgoing(&mut self) -> Option<&mut Migration> {
        self.current
            .as_mut()
            .filter(|migration| migration.report.outgoing)
    }

    fn source_of(&mut self, id: &str) -> Result<&mut Migration, ApiError> {
        let migration = self.outgoing().filter(|migration| migration.report.id == id);
        migration.ok_or_else(|| {
            let message = format!("this VMM is not the source of migration {id:?}");
            ApiError::new(Code::MigrationNotFound, message).field("migration")
        })
    }

    /// Fails while the VM is being moved.
    pub fn refuse_if_active(&mut self) -> Result<(), ApiError> {
        if self.engine_busy || self.outgoing().is_some() {
            return Err(ApiError::new(Code::MigrationActive, "a migration is under way"));
        }
        Ok(())
    }

    /// Asks the source of migration `id` to switch to post-copy.
    pub fn switch_to_post_copy(&mut self, id: &str) -> Result<(), ApiError> {
        self.source_of(id)?.post_copy_requested = true;
        Ok(())
    }

    /// Replaces the bandwidth limit of the source of migration `id`; 0 is none.
    pub fn set_bandwidth(&mut self, id: &str, mib_s: u64) -> Result<(), ApiError> {
        self.source_of(id)?.report.bandwidth_mib_s = Some(mib_s);
        Ok(())
    }

    /// The source's bandwidth limit, in bytes a second.
    pub fn bandwidth(&self) -> Option<u64> {
        let mib_s = self.current.as_ref()?.report.bandwidth_mib_s?;
        (mib_s > 0).then_some(mib_s << 20)
    }

    /// Sets the engine's progress.
    pub fn set_progress(&mut self, progress: Progress) {
        if let Some(migration) = &mut self.current {
            migration.report.progress = Some(progress);
        }
    }

    /// The engine has failed.
    pub fn set_failure(&mut self, fault: ApiError) {
        if let Some(migration) = &mut self.current {
            migration.report.failure.get_or_insert(fault.into());
        }
    }

    /// The guest has ended, and an outgoing migration with it.
    pub fn on_vm_ended(&mut self) {
        if self.outgoing().is_some() {
            self.cancel();
            self.set_failure(ApiError::new(
                Code::SourceFailed,
                "the VM ended while it was moved",
            ));
        }
    }

    /// The guest runs after a grant.
    pub fn on_running(&mut self) {
        if let Some(received) = self.received.take() {
            self.running_since = Some(Instant::now());
            self.finish_receipt(received);
        }
    }

    /// The last missing page has arrived.
    pub fn on_post_copy_complete(&mut self, received: Received) {
        if let Some(migration) = &mut self.current {
            migration.report.post_copy = false;
        }
        self.finish_receipt(received);
    }

    /// There is a receipt once the guest runs and has all its pages.
    fn finish_receipt(&mut self, received: Received) {
        let Some(migration) = &mut self.current else {
            return;
        };
        match self.running_since {
            None => self.received = Some(received),
            Some(_) if migration.report.post_copy => {}
            Some(since) => migration.report.receipt = Some(received.finish(since, since)),
        }
    }
}

impl Core {
    /// The parts of a blackout other than pages.
    pub fn costs(&self) -> Costs {
        let writes = !self.devices.written().is_empty();
        Costs {
            flush: if writes { Flush::Unknown } else { Flush::Never },
            state_bytes: 512,
            ..Costs::default()
        }
    }

    /// Begins the outgoing migration `id`; returns false if it has begun before.
    pub fn begin_outgoing(&mut self, id: &str) -> Result<bool, ApiError> {
        if self.migrations.source_of(id).is_ok() {
            return Ok(false);
        }
        let number = migration_number(id);
        if number.is_some() && number <= self.migrations.aborted_up_to {
            let message = format!("migration {id} was aborted before it started here");
            return Err(ApiError::new(Code::MigrationEnded, message).field("migration"));
        }
        self.migrations.refuse_if_active()?;
        self.snapshots.refuse_if_active()?;
        if !self.permission.is_live() {
            return Err(ApiError::new(Code::VmState, "only a live VM can be moved"));
        }
        self.migrations.begin(id, true);
        Ok(true)
    }

    /// The outcome of a migration from the log.
    pub fn outcome(&mut self, request: &OutcomeRequest) -> Result<(), ApiError> {
        let (id, migrations) = (&request.migration, &mut self.migrations);
        if !request.committed {
            migrations.aborted_up_to = migrations.aborted_up_to.max(migration_number(id));
            if migrations.source_of(id).is_ok() {
                migrations.cancel();
                (migrations.current, migrations.throttle) = (None, 0);
                self.permission.aborted();
            } else if let Some(incoming) = migrations.current.as_mut().filter(|m| m.report.id == *id) {
                incoming.source_ended = true;
            }
            return Ok(());
        }
        let serves = migrations.source_of(id)?.serving;
        if self.permission.is_post_copy_source() {
            return Ok(());
        }
        if serves {
            self.permission.serve_post_copy()?;
        } else {
            self.permission.committed()?;
        }
        self.give_up_guest(Cause::Lost);
        Ok(())
    }

    /// The VM was received and verified; by `post_copy`, without some of its pages.
    pub fn on_received(&mut self, received: Received, post_copy: bool) -> Result<(), ApiError> {
        self.permission.received()?;
        self.migrations.received = Some(received);
        if let Some(migration) = &mut self.migrations.current {
            migration.report.post_copy = post_copy;
            if let Some(progress) = &mut migration.report.progress {
                progress.set_phase(MigrationPhase::Ready);
            }
        }
        Ok(())
    }
}
