//! The client of a run with `--exec`: it runs the user's command for each order of the cluster, and reports the result.
//!
//! Three things go on at once: following the run, the commands, and the polls that tell the cluster that the client is there.
//! After a failure the running commands finish, and Ctrl-C kills them. The client then leaves the run, so that the
//! same command line can continue it at once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use drover_proto::maintenance::{CLIENT_INTERVAL, CLIENT_TIMEOUT};
use drover_proto::v1::{self, MaintenanceStep};
use drover_proto::{Code, rpc};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::notes::{self, Notes};
use super::{follow, outcome, shell};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::wait::Deadline;

/// How long a start is repeated while the run has another client, which may just have been killed.
const TAKEOVER_TIMEOUT: Duration = CLIENT_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Between two such starts.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);
/// An older answer starts no command, because another client may have the run by now.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(CLIENT_TIMEOUT.as_secs() / 2);
/// Time limit for leaving the run. The cluster also notices by itself that the client is gone.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// One execution of the command.
struct Order {
    id: String,
    host: v1::HostSpec,
}

struct RunClient<'a> {
    session: &'a Session,
    request: v1::StartMaintenanceRequest,
    id: String,
    command: &'a str,
    time_limit: Duration,
    /// Whether the cluster may count this process as the client of an unfinished run.
    is_attached: Cell<bool>,
    /// Hosts whose command is running or not yet reported.
    busy: RefCell<BTreeSet<String>>,
    has_timed_out: Cell<bool>,
    /// Why a command's result could not be reported.
    report_failure: Cell<Option<CliError>>,
}

/// Starts or continues the run of `request`, and serves it to its end.
pub async fn run(
    session: &Session,
    request: v1::StartMaintenanceRequest,
    command: &str,
    time_limit: Duration,
) -> Result<()> {
    let client = RunClient {
        session,
        id: request.client.clone().unwrap_or_default().id,
        request,
        command,
        time_limit,
        is_attached: Cell::new(false),
        busy: RefCell::default(),
        has_timed_out: Cell::new(false),
        report_failure: Cell::new(None),
    };
    let mut interrupts = Interrupts::catch("maintenance")?;
    match interrupts.during(client.serve()).await {
        Ok(run) => {
            let done = run
                .hosts
                .iter()
                .filter(|entry| entry.step() != MaintenanceStep::Skipped);
            let names: Vec<&str> = done.map(|entry| entry.host.as_str()).collect();
            session.out.done(&names, &outcome::result_text(&run))
        }
        Err(mut failure) => {
            if failure.exit == Exit::Interrupted {
                failure = CliError::interrupted("stopped; a drain that has begun continues");
            } else if failure.code == Code::Exec.as_str() && client.has_timed_out.get() {
                failure = CliError::timed_out(failure.message);
            }
            Err(outcome::with_remedy(failure, client.leave().await))
        }
    }
}

impl RunClient<'_> {
    /// Returns the run when it is done. It returns an error only after the running commands have ended.
    async fn serve(&self) -> Result<v1::MaintenanceRun> {
        let run = self.start().await?;
        notes::name_unpatched(self.session.out, &run);
        let (orders, received) = mpsc::channel(1);
        let commands = ReceiverStream::new(received).for_each_concurrent(None, |order| self.carry_out(order));
        let following = async {
            let ended = self.follow(run.clone(), orders).await;
            if ended.is_err() && !self.busy.borrow().is_empty() {
                self.session.out.note("waiting for the running commands to end");
            }
            ended
        };
        tokio::select! {
            (ended, ()) = futures_util::future::join(following, commands) => ended,
            never = self.keep_attached(run.clone()) => match never {},
        }
    }

    async fn start(&self) -> Result<v1::MaintenanceRun> {
        let deadline = Deadline::after(TAKEOVER_TIMEOUT);
        let mut is_noted = false;
        loop {
            match self.attach(self.request.anew).await {
                Err(failure) if failure.code == Code::ClientActive.as_str() && !deadline.has_passed() => {
                    if !std::mem::replace(&mut is_noted, true) {
                        self.session.out.note(&format!(
                            "the run has another client; waiting up to {} s in case it was just killed",
                            TAKEOVER_TIMEOUT.as_secs()
                        ));
                    }
                    sleep(TAKEOVER_INTERVAL).await;
                }
                answer => return answer,
            }
        }
    }

    /// Asks to become the client of the run, which starts or resumes it.
    async fn attach(&self, anew: bool) -> Result<v1::MaintenanceRun> {
        let request = v1::StartMaintenanceRequest {
            anew,
            ..self.request.clone()
        };
        let was_attached = self.is_attached.replace(true);
        let answer = self.session.client.ask::<rpc::StartMaintenance>(request).await;
        if answer.as_ref().is_err_and(|failure| !failure.is_unanswered()) {
            self.is_attached.set(was_attached);
        }
        answer
    }

    async fn keep_attached(&self, mut run: v1::MaintenanceRun) -> Infallible {
        loop {
            // A shorter poll leaves more time to find another controller. `follow` reports lasting errors.
            if let Ok(newer) = follow::watch(self.session, &run, CLIENT_INTERVAL / 2, &self.id).await {
                run = newer;
            }
        }
    }

    /// Follows the run, and sends each of its orders once.
    async fn follow(
        &self,
        mut run: v1::MaintenanceRun,
        orders: mpsc::Sender<Order>,
    ) -> Result<v1::MaintenanceRun> {
        let mut notes = Notes::new(self.session);
        let mut begun = BTreeSet::new();
        loop {
            let answered = Instant::now();
            self.is_attached.set(run.is_unfinished() && run.client == self.id);
            notes.show(&run).await;
            if let Some(verdict) = self.verdict(&run) {
                return verdict.map(|()| run);
            }
            if outcome::is_paused_with(&run, Code::ClientLost) {
                run = self.reattach(run.number).await?;
                continue;
            }
            for entry in &run.hosts {
                let is_due = entry.step() == MaintenanceStep::Updating
                    && entry.failure.is_none()
                    && !self.busy.borrow().contains(&entry.host);
                let Some(order) = entry
                    .order
                    .as_ref()
                    .filter(|order| is_due && !begun.contains(&order.id))
                else {
                    continue;
                };
                let host = self
                    .session
                    .client
                    .host(&entry.host)
                    .await?
                    .spec
                    .unwrap_or_default();
                if answered.elapsed() > ANSWER_AGE_MAX {
                    break;
                }
                let id = order.id.clone();
                begun.insert(id.clone());
                self.busy.borrow_mut().insert(host.name.clone());
                // The receiver outlives this function.
                let _ = orders.send(Order { id, host }).await;
            }
            run = follow::next(self.session, &run).await?;
        }
    }

    /// How the client ends; `None` if it goes on.
    fn verdict(&self, run: &v1::MaintenanceRun) -> Option<Result<()>> {
        let verdict = outcome::verdict(run);
        if self.is_attached.get() || !run.is_unfinished() {
            return verdict.or_else(|| self.report_failure.take().map(Err));
        }
        let number = run.number;
        if !run.client.is_empty() {
            let message = format!("another client has taken over maintenance run {number}");
            return Some(Err(CliError::with_code(
                Exit::Refused,
                Code::ClientActive,
                message,
            )));
        }
        let failure = verdict.and_then(Result::err).unwrap_or_else(|| {
            let message = format!("maintenance run {number} has lost its client");
            CliError::with_code(Exit::Failed, Code::ClientLost, message)
        });
        Some(Err(outcome::with_remedy(failure, run.remedy())))
    }

    /// Resumes a run that has paused because the cluster did not hear this client.
    async fn reattach(&self, number: u64) -> Result<v1::MaintenanceRun> {
        let out = self.session.out;
        out.note(&format!(
            "the cluster had lost this client; resuming maintenance run {number}"
        ));
        let run = self.attach(false).await?;
        if run.number != number {
            let message = format!(
                "maintenance run {number} ended while it was being resumed, which has started run {}",
                run.number
            );
            return Err(CliError::with_code(Exit::Aborted, Code::Cancelled, message));
        }
        Ok(run)
    }

    async fn carry_out(&self, Order { id, host }: Order) {
        let failure = shell::execute(self.command, &host, self.time_limit).await.err();
        let failed = failure.is_some();
        let shell::Failure {
            ending,
            output,
            is_timeout,
        } = failure.unwrap_or_default();
        if is_timeout {
            self.has_timed_out.set(true);
        }
        let request = v1::ReportMaintenanceCommandRequest {
            request_id: String::new(),
            host: host.name.clone(),
            result: Some(v1::UpdateResult {
                order: id,
                failed,
                output,
            }),
            failure: ending,
        };
        let reported = self.session.client.ask::<rpc::ReportMaintenanceCommand>(request);
        if let Err(failure) = reported.await {
            let message = format!(
                "cannot report the command's result for {}: {}",
                host.name, failure.message
            );
            self.report_failure.set(Some(CliError { message, ..failure }));
        }
        self.busy.borrow_mut().remove(&host.name);
    }

    /// Leaves the run, which pauses it. Returns how to continue.
    async fn leave(&self) -> Option<String> {
        if !self.is_attached.get() {
            return None;
        }
        let request = v1::PauseMaintenanceRequest {
            request_id: String::new(),
            client: self.id.clone(),
        };
        let answer = timeout(
            LEAVE_TIMEOUT,
            self.session.client.ask::<rpc::PauseMaintenance>(request),
        )
        .await;
        let remedy = match answer {
            Ok(Ok(run)) => run.remedy()?,
            Ok(Err(failure)) if failure.exit == Exit::NotFound => return None,
            _ => "the run pauses without its client; continue with the same command".to_owned(),
        };
        Some(match self.request.anew {
            true => remedy + "; leave out --anew to continue",
            false => remedy,
        })
    }
}
