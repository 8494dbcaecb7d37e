//! Begins the operation of a run. The cluster allows one at a time, so a run waits for an earlier one.

use std::time::Duration;

use drover_proto::{Code, rpc, v1};

use super::objects::VM;
use crate::client::Client;
use crate::commands::operation::driven::Driven;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::wait::{Deadline, POLL_INTERVAL, Wait, WaitStatus};

const KIND: &str = "validation";
/// A run that was killed delays the next one by this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `deadline` for an earlier run to end.
pub async fn begin(client: &Client, out: Output, deadline: Deadline) -> Result<Driven<'_>> {
    loop {
        match Driven::begin(client, KIND, VM, IDLE_TIMEOUT).await {
            Err(failure) if failure.code == Code::OperationConflict.as_str() => {
                let is_last_attempt = deadline.has_passed();
                await_earlier(client, out, deadline).await?;
                if is_last_attempt {
                    return Err(failure);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            begun => return begun,
        }
    }
}

async fn await_earlier(client: &Client, out: Output, deadline: Deadline) -> Result<()> {
    let ask = async || {
        let request = v1::ListOperationsRequest {
            active: true,
            ..Default::default()
        };
        let active = client.ask::<rpc::ListOperations>(request).await?.operations;
        Ok::<_, CliError>(active.into_iter().find(|operation| operation.kind == KIND))
    };
    let status = |earlier: &Option<v1::OperationRecord>| match earlier {
        Some(earlier) => WaitStatus::Pending(describe(earlier)),
        None => WaitStatus::Done,
    };
    let wait = Wait {
        sequel: "try again when it has ended".to_owned(),
        handles_interrupt: false,
        ..Wait::new(out, "an earlier validation", deadline)
    };
    match wait.until(ask, status).await {
        Err(failure) if failure.exit == Exit::TimedOut => {
            Err(CliError::new(Exit::Refused, "validation_active", failure.message))
        }
        ended => ended.map(drop),
    }
}

fn describe(earlier: &v1::OperationRecord) -> String {
    let (id, user) = (&earlier.id, &earlier.requested_by);
    if !earlier.can_cancel {
        return format!("it removes its temporary objects, see `ctl operation show {id}`");
    }
    format!(
        "{user} has started it; it ends {} s after its ctl was killed, or with `ctl operation cancel {id}`",
        IDLE_TIMEOUT.as_secs()
    )
}
