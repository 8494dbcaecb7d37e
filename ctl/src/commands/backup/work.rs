//! What the commands about single backups share: their names, requests that read a store, and the wait for an operation.

use std::fmt;
use std::time::Duration;

use clap::Args;
use drover_proto::backups::id_number;
use drover_proto::rpc::{self, Rpc};
use drover_proto::{ApiError, v1};
use drover_views::{OperationView, VmBackupListView, VmBackupView};

use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::commands::operation::follow;
use crate::failure::Result;
use crate::output::Output;
use crate::wait::{Deadline, TimeoutArg, Wait};

/// Time limit of a request for which the leader reads a store.
const STORE_TIMEOUT: Duration = Duration::from_secs(120);
/// An incomplete listing is given up after this many repetitions in a row that found no further backup.
const FRUITLESS_LISTINGS_MAX: u32 = 2;

/// A backup as users name it: `VM@ID` or `VM@latest`.
#[derive(Clone, Debug)]
pub struct BackupName {
    /// Name or UUID of the VM.
    pub vm: String,
    /// ID of the backup, or `latest`.
    pub id: String,
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.vm, self.id)
    }
}

/// Parses `VM@ID`.
pub fn parse_backup_name(text: &str) -> std::result::Result<BackupName, String> {
    match text.split_once('@') {
        Some((vm, id)) if !vm.is_empty() && !id.is_empty() => Ok(BackupName {
            vm: vm.to_owned(),
            id: id.to_owned(),
        }),
        _ => Err("expected VM@ID or VM@latest; `ctl backup list VM` shows the IDs".to_owned()),
    }
}

/// The options of a command that starts an operation.
#[derive(Debug, Args)]
pub struct WorkArgs {
    /// Name of the store, if the cluster has several
    #[arg(long)]
    store: Option<String>,
    /// Do not wait for the result; print the operation
    #[arg(long, conflicts_with = "timeout")]
    pub no_wait: bool,
    #[command(flatten)]
    timeout: TimeoutArg,
}

impl WorkArgs {
    /// The store as requests have it.
    pub fn store(&self) -> String {
        self.store.clone().unwrap_or_default()
    }

    /// The end of the time limit, counted from now.
    pub fn deadline(&self) -> Deadline {
        self.timeout.deadline()
    }
}

/// Calls a method for which the leader may read a store.
pub async fn ask<R: Rpc>(session: &Session, request: R::Request) -> Result<R::Response> {
    let policy = RetryPolicy::default();
    session.client.ask_with::<R>(request, policy, STORE_TIMEOUT).await
}

/// The backups in the stores. What could not be read is a warning, or the error if no backup was found.
pub async fn list(session: &Session, vm: String, store: String) -> Result<Vec<VmBackupView>> {
    let request = v1::ListVmBackupsRequest { vm, store };
    let mut response = ask::<rpc::ListVmBackups>(session, request.clone()).await?;
    let (mut most, mut fruitless) = (response.backups.len(), 0);
    while response.incomplete && fruitless < FRUITLESS_LISTINGS_MAX {
        session
            .out
            .note(&format!("still reading the stores; backups so far: {most}"));
        response = ask::<rpc::ListVmBackups>(session, request.clone()).await?;
        fruitless = if response.backups.len() > most {
            0
        } else {
            fruitless + 1
        };
        most = most.max(response.backups.len());
    }
    let VmBackupListView {
        backups,
        mut problems,
        notes,
        ..
    } = response.into();
    for note in &notes {
        match backups.is_empty() {
            true => Output::warn(&note.message),
            false => session.out.note(&note.message),
        }
    }
    let failure = if backups.is_empty() { problems.pop() } else { None };
    for problem in &problems {
        Output::warn(&problem.line());
    }
    match failure {
        Some(problem) => Err(ApiError::reported(&problem.code, problem.message).into()),
        None => Ok(backups),
    }
}

/// An operation that a command has started.
pub struct Work<'a> {
    session: &'a Session,
    args: &'a WorkArgs,
    operation: OperationView,
}

impl<'a> Work<'a> {
    /// Sends the request that starts the operation.
    pub async fn start<R: Rpc<Response = v1::OperationRecord>>(
        session: &'a Session,
        request: R::Request,
        args: &'a WorkArgs,
    ) -> Result<Self> {
        let operation = ask::<R>(session, request).await?.into();
        Ok(Self {
            session,
            args,
            operation,
        })
    }

    /// `name` with the ID that the leader has chosen for `latest`. Only the operation's title has it.
    pub fn resolved(&self, name: &BackupName) -> BackupName {
        let rests = self.operation.title.split("backup ").skip(1);
        let id = rests
            .filter_map(|rest| rest.split(' ').next())
            .find(|word| id_number(word).is_some());
        BackupName {
            vm: name.vm.clone(),
            id: id.unwrap_or(&name.id).to_owned(),
        }
    }

    /// Waits for its success. With `--no-wait`, prints the operation and returns `None`.
    pub async fn finish(self) -> Result<Option<OperationView>> {
        let (id, out) = (self.operation.id.as_str(), self.session.out);
        if self.args.no_wait {
            let sentence = follow::with_wait_hint(&self.operation.sentence(), Some(id));
            return out.done(&self.operation, &sentence).map(|()| None);
        }
        let deadline = self.args.deadline();
        self.wait(deadline).await.map(Some)
    }

    /// Waits for its success until `deadline`. With `--no-wait`, returns the operation at once.
    pub async fn wait(self, deadline: Deadline) -> Result<OperationView> {
        if self.args.no_wait {
            return Ok(self.operation);
        }
        let (id, out) = (self.operation.id.as_str(), self.session.out);
        let what = format!("operation {id} ({})", self.operation.title);
        let wait = Wait::new(out, what, deadline).with_cancel_hint(id);
        let ended = follow::until_succeeded(&self.session.client, id, wait).await?;
        if let Some(left) = follow::leftovers(&ended) {
            out.note(&format!("warning: {}", left.message));
        }
        Ok(ended)
    }

    /// Like [`Work::finish`], and prints `done` after the success.
    pub async fn report(self, done: &str) -> Result<()> {
        let out = self.session.out;
        match self.finish().await? {
            Some(ended) => out.done(&ended, done),
            None => Ok(()),
        }
    }
}
