//! `ctl operation list|show|wait|cancel`, for operations of any kind.
//!
//! Other commands wait for their operations with [`follow`], and carry out their own with [`driven`]. [`unrecorded`] waits
//! for work that has no operation.

pub mod driven;
pub mod follow;
pub mod unrecorded;

use clap::{Args, Subcommand};
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::{OperationState, OperationView};

use super::Session;
use crate::failure::Result;
use crate::wait::{Deadline, TimeoutArg, Wait, WaitArgs};

/// `ctl operation …`
#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List operations: those in progress first, then the newest
    #[command(alias = "ls")]
    List(ListArgs),
    /// Show an operation and its steps
    Show {
        /// ID of the operation, e.g. o7
        id: String,
    },
    /// Wait until an operation has ended; Ctrl-C only stops waiting
    Wait {
        /// ID of the operation, e.g. o7
        id: String,
        /// How long to wait
        #[command(flatten)]
        timeout: TimeoutArg,
    },
    /// Cancel an operation and wait until its steps are undone
    Cancel {
        /// ID of the operation, e.g. o7
        id: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// `ctl operation list …`
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only operations on this VM
    #[arg(long, conflicts_with = "subject")]
    vm: Option<String>,
    /// Only operations on this object, e.g. volume/data or host/host1
    #[arg(long, value_name = "KIND/NAME")]
    subject: Option<String>,
    /// Only operations that have not ended
    #[arg(long)]
    active: bool,
    /// Maximum number of operations [default: no limit]
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
}

/// `ctl operation …`
pub async fn run(session: &Session, command: OperationCommand) -> Result<()> {
    let wait_for = |id: &str, deadline| Wait::new(session.out, format!("operation {id}"), deadline);
    let operation = match command {
        OperationCommand::List(args) => return list(session, args).await,
        OperationCommand::Show { id } => return session.out.show(&follow::get(&session.client, &id).await?),
        OperationCommand::Wait { id, timeout } => {
            follow::until_succeeded(&session.client, &id, wait_for(&id, timeout.deadline())).await?
        }
        OperationCommand::Cancel { id, wait } if wait.no_wait => follow::cancel(&session.client, &id).await?,
        OperationCommand::Cancel { id, wait } => {
            follow::cancel(&session.client, &id).await?;
            let wait = wait_for(&id, Deadline::after(wait.timeout));
            let ended = follow::until_ended(&session.client, &id, wait).await?;
            if ended.state == OperationState::Succeeded {
                let message = format!("operation {id} succeeded before it could be cancelled");
                return Err(ApiError::new(Code::OperationEnded, message).into());
            }
            ended
        }
    };
    if let Some(left) = follow::leftovers(&operation) {
        session.out.note(&format!("warning: {}", left.message));
    }
    session.out.done(&operation, &operation.sentence())
}

async fn list(session: &Session, args: ListArgs) -> Result<()> {
    let subject = args.vm.map(|vm| format!("vm/{vm}")).or(args.subject);
    let request = v1::ListOperationsRequest {
        subject: subject.unwrap_or_default(),
        active: args.active,
        limit: args.limit.unwrap_or(0),
        ..Default::default()
    };
    let answer = session.client.ask::<rpc::ListOperations>(request).await?;
    session.out.list_as(answer.operations, OperationView::from)
}
