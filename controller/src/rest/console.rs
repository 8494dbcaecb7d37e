//! The serial console of a VM by WebSocket.
//!
//! The console is a byte log with absolute offsets, which migrates with the VM. This module long-polls from the current
//! offset, so a migration, an agent restart or a leader change only causes a few retries:
//!
//! ```text
//! read(offset) ─┬─ bytes, same guest ────▶ binary frame; {"offset": N} before it if bytes are missing
//!               ├─ bytes, a cold start ──▶ restart at 0, announced by {"offset": 0}
//!               └─ transient error ──────▶ retry until the VM has ended
//! ```

use std::time::Duration;

use axum::extract::ws::{Message, close_code};
use axum::response::Response;
use drover_proto::console::{has_ended, is_passing, is_same_guest};
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    GetVmRequest, ListMigrationsRequest, ReadConsoleRequest, ReadConsoleResponse, WriteConsoleRequest,
};
use drover_proto::{ApiError, Code};
use drover_views::VmState;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Rest;
use super::error::RestError;
use super::request::{At, Call, Params, number};
use super::socket::{Client, End, Handshake};

/// Bytes of earlier output sent to a client that gives no offset.
const TAIL_BYTES: u64 = 64 << 10;
/// Timeout of one long poll, in milliseconds.
const WAIT_MS: u32 = 10_000;
/// How long reads are retried while the VM should be running. Covers several agent restarts, a hand-over or an election.
const QUIET_MAX: Duration = Duration::from_secs(60);
/// How long writes are retried while the guest does not read its input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(open_console))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ConsoleQuery {
    /// Offset in the output at which to begin, in bytes. Default: 64 KiB before the end.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u64>)]
    offset: Option<u64>,
    /// Run epoch to which `offset` belongs. If the VM has restarted since, the output begins at 0.
    #[serde(default, deserialize_with = "number")]
    #[param(value_type = Option<u64>)]
    epoch: Option<u64>,
}

/// Open the serial console of a VM
///
/// The connection becomes a WebSocket. Binary frames carry output and input. A text frame `{"offset": N, "epoch": E}`
/// gives the offset of the next output byte; it is sent at the beginning, after a gap, and with the offset 0 after a restart
/// of the VM. To resume after an interruption, connect with the `offset` that you have reached and the last `epoch`.
#[utoipa::path(get, path = "/vms/{vm}/console", params(ConsoleQuery), responses((status = 101, description = "The connection was upgraded to a WebSocket")))]
async fn open_console(
    call: Call,
    At(vm): At<String>,
    Params(query): Params<ConsoleQuery>,
    handshake: Handshake,
) -> Result<Response, RestError> {
    let mut console = Console {
        call: call.clone(),
        vm,
        offset: query.offset.unwrap_or_default(),
        epoch: query.epoch,
        is_announced: false,
    };
    // Report permanent errors before the WebSocket upgrade, while clients can still get an HTTP error response.
    console.begin(query.offset).await?;
    Ok(handshake.accept(call.clone(), move |client| async move {
        let vm = console.vm.clone();
        tokio::select! {
            end = console.follow(&client) => end,
            end = take_input(&call, &vm, &client) => end,
        }
    }))
}

/// A console reader with its current output offset.
struct Console {
    call: Call,
    vm: String,
    offset: u64,
    epoch: Option<u64>,
    /// Whether the client knows `offset`.
    is_announced: bool,
}

impl Console {
    async fn read(&self, offset: u64, wait_ms: u32) -> Result<ReadConsoleResponse, ApiError> {
        let request = ReadConsoleRequest {
            vm: self.vm.clone(),
            offset,
            wait_ms,
            ..ReadConsoleRequest::default()
        };
        let answer = self.call.api.read_console(self.call.with(request)).await;
        Ok(answer.map_err(|status| ApiError::from(&status))?.into_inner())
    }

    /// Determines the start offset. Refuses a VM that does not exist, and callers who may not read its console.
    async fn begin(&mut self, offset: Option<u64>) -> Result<(), RestError> {
        let request = GetVmRequest {
            name: self.vm.clone(),
            ..GetVmRequest::default()
        };
        self.call.api.get_vm(self.call.with(request)).await?;
        match self.read(offset.unwrap_or(u64::MAX), 0).await {
            Ok(end) if offset.is_none() => self.offset = end.next_offset.saturating_sub(TAIL_BYTES),
            Err(fault) if !is_passing(fault.code) => return Err(fault.into()),
            _ => {}
        }
        Ok(())
    }

    /// Sends buffered and new output to the client until the VM stops.
    async fn follow(&mut self, client: &Client) -> End {
        let mut heard = Instant::now();
        loop {
            // Do not wait on the first read, so that the client learns its offset immediately.
            let wait_ms = if self.is_announced { WAIT_MS } else { 0 };
            let asked = Instant::now();
            let fault = match self.read(self.offset, wait_ms).await {
                Ok(answer) => {
                    heard = Instant::now();
                    let has_waited = !answer.data.is_empty() || asked.elapsed() >= RETRY_INTERVAL;
                    if let Err(end) = self.send(answer, client).await {
                        return end;
                    }
                    if !has_waited {
                        sleep(RETRY_INTERVAL).await;
                    }
                    continue;
                }
                Err(fault) => fault,
            };
            if !is_passing(fault.code) {
                return fault.into();
            }
            if let Some(end) = self.ended().await {
                return end;
            }
            if heard.elapsed() >= QUIET_MAX {
                return fault.into();
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send(&mut self, answer: ReadConsoleResponse, client: &Client) -> Result<(), End> {
        if let Some(before) = self.epoch.replace(answer.epoch)
            && before != answer.epoch
            && !self.is_same_guest(before, answer.epoch).await?
        {
            return self.announce(0, answer.epoch, client).await;
        }
        if !self.is_announced || answer.offset != self.offset {
            self.announce(answer.offset, answer.epoch, client).await?;
        }
        self.offset = answer.next_offset;
        if answer.data.is_empty() {
            return Ok(());
        }
        client.send(Message::Binary(answer.data.into())).await
    }

    /// Continues at `offset`, and tells the client.
    async fn announce(&mut self, offset: u64, epoch: u64, client: &Client) -> Result<(), End> {
        (self.offset, self.is_announced) = (offset, true);
        let frame = format!(r#"{{"offset": {offset}, "epoch": {epoch}}}"#);
        client.send(Message::Text(frame.into())).await
    }

    async fn is_same_guest(&self, before: u64, now: u64) -> Result<bool, End> {
        let request = ListMigrationsRequest {
            vm: self.vm.clone(),
            allow_stale: false,
        };
        let answer = self.call.api.list_migrations(self.call.with(request)).await;
        let migrations = answer
            .map_err(|status| ApiError::from(&status))?
            .into_inner()
            .migrations;
        Ok(is_same_guest(&migrations, before, now))
    }

    /// Returns the reason for closing the WebSocket if the VM will produce no more output.
    async fn ended(&self) -> Option<End> {
        let request = GetVmRequest {
            name: self.vm.clone(),
            ..GetVmRequest::default()
        };
        match self.call.api.get_vm(self.call.with(request)).await {
            Ok(vm) => {
                let vm = vm.into_inner();
                let state = VmState::from(vm.state());
                let reason = format!("{} is {state}", self.vm);
                has_ended(&vm).then(|| End::new(close_code::NORMAL, &reason))
            }
            Err(status) => {
                let fault = ApiError::from(&status);
                (!matches!(fault.code, Code::NoLeader | Code::Overloaded)).then(|| fault.into())
            }
        }
    }
}

/// Forwards client input to the guest in order, until the client ends the connection.
async fn take_input(call: &Call, vm: &str, client: &Client) -> End {
    loop {
        let data = match client.receive().await {
            Ok(message) => message.into_data().into(),
            Err(end) => return end,
        };
        if let Err(fault) = offer(call, vm, data).await {
            return fault.into();
        }
    }
}

/// Writes `data` to the guest's console, retrying until all of it is accepted.
async fn offer(call: &Call, vm: &str, mut data: Vec<u8>) -> Result<(), ApiError> {
    let mut last_accepted = Instant::now();
    let mut write_id = getrandom::u64().expect("the kernel has random numbers since it booted");
    while !data.is_empty() {
        let request = WriteConsoleRequest {
            vm: vm.to_owned(),
            data: data.clone(),
            epoch: 0,
            write_id,
        };
        match call.api.write_console(call.with(request)).await {
            Ok(answer) => {
                let accepted = usize::try_from(answer.into_inner().accepted).unwrap_or(usize::MAX);
                data.drain(..accepted.min(data.len()));
                if accepted > 0 {
                    write_id = write_id.wrapping_add(1);
                    last_accepted = Instant::now();
                    continue;
                }
            }
            Err(status) => {
                let fault = ApiError::from(&status);
                if !is_passing(fault.code) {
                    return Err(fault);
                }
            }
        }
        if last_accepted.elapsed() >= INPUT_TIMEOUT {
            let message = format!(
                "{vm} does not read its console: {} bytes of input are lost",
                data.len()
            );
            return Err(ApiError::new(Code::VmState, message));
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}
