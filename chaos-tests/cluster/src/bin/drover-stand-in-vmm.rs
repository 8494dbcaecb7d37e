//! Stands in for `drover-vmm` on machines without KVM, so that tests of leases and failovers run there too.
//!
//! It has the real VMM's lock, socket and run permission, and logs each change of its state. While it may run, it imitates
//! the probe guest: it prints reports, answers `ping`, and with `fault=button` obeys the power button. It has no disks, no
//! sandbox and no migrations.

use std::convert::Infallible;
use std::fs::{self, File};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use drover_chaos_cluster::vmms::boottime_ns;
use drover_migration::run_permission::RunPermission;
use drover_probe::report::Second;
use drover_proto::unary::{Encoded, Payload, decode};
use drover_proto::v1::{
    PowerButtonRequest, ReadConsoleRequest, ReadConsoleResponse, VmmDevices, VmmInfo, VmmState,
    WatchInfoRequest, WriteConsoleRequest, WriteConsoleResponse,
};
use drover_vmm_config::{Config, DEVICE_MODEL};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::{Bytes, http};
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tower::service_fn;

/// The time between two reports of the guest.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The exit code by which an agent recognises an option that its VMM does not know.
const USAGE: u8 = 2;

struct Vm {
    permission: RunPermission,
    info: VmmInfo,
    console: Vec<u8>,
    obeys_button: bool,
}

impl Vm {
    fn refresh_info(&mut self) {
        let state = self.permission.state(boottime_ns());
        let without_lease = self.permission.without_lease();
        if state != self.info.state() {
            eprintln!("INFO {}", state.as_str_name());
        }
        self.info.seq += u64::from((state, without_lease) != (self.info.state(), self.info.without_lease));
        self.info.set_state(state);
        self.info.without_lease = without_lease;
        self.info.deadline_boottime_ns = self.permission.deadline_ns();
        self.info.console_next = self.console.len() as u64;
    }

    fn print(&mut self, text: &str) {
        if self.info.state() == VmmState::Running {
            self.console.extend(text.bytes());
        }
    }

    fn press_power_button(&mut self, request: u64) {
        self.info.devices.get_or_insert_default().power_button_seq = request;
        self.info.seq += 1;
        eprintln!("INFO the power button is pressed");
        if self.obeys_button && self.info.state() == VmmState::Running {
            self.permission.exited();
        }
    }
}

struct StandIn(watch::Sender<Vm>);

impl StandIn {
    /// Changes the VM, and returns its encoded status.
    fn change(&self, change: impl FnOnce(&mut Vm)) -> Vec<u8> {
        self.0.send_modify(|vm| {
            // A grant must not hide that the lease had expired.
            vm.refresh_info();
            change(vm);
            vm.refresh_info();
        });
        self.0.borrow().info.to_wire()
    }

    async fn wait_for(&self, wait_ms: u32, fits: impl FnMut(&Vm) -> bool) {
        let mut changes = self.0.subscribe();
        let _ = timeout(Duration::from_millis(wait_ms.into()), changes.wait_for(fits)).await;
    }

    /// Runs the guest until the VM is destroyed.
    async fn run_guest(&self) {
        let mut report = Second::default();
        while !self.0.borrow().permission.is_destroyed() {
            report.ticks += 1;
            self.change(|vm| vm.print(&format!("{report}\n")));
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn read_console(&self, request: ReadConsoleRequest) -> ReadConsoleResponse {
        self.wait_for(request.wait_ms, |vm| vm.info.console_next > request.offset)
            .await;
        let vm = self.0.borrow();
        let offset = request.offset.min(vm.info.console_next);
        ReadConsoleResponse {
            data: vm.console[offset as usize..].to_vec(),
            offset,
            next_offset: vm.info.console_next,
            epoch: vm.info.epoch,
        }
    }

    async fn answer(&self, path: &str, request: Bytes) -> Result<Vec<u8>, Status> {
        Ok(match path.trim_start_matches("/drover.v1.Vmm/") {
            "WatchInfo" => {
                let WatchInfoRequest { seen_seq, wait_ms } = decode(request)?;
                self.wait_for(wait_ms, |vm| vm.info.seq != seen_seq).await;
                self.change(|_| ())
            }
            "Grant" => {
                let (grant, mut granted) = (decode(request)?, Ok(()));
                let info = self.change(|vm| granted = vm.permission.grant(&grant));
                granted?;
                info
            }
            "Destroy" => self.change(|vm| vm.permission.destroy()),
            "PowerButton" => {
                let PowerButtonRequest { request } = decode(request)?;
                self.change(|vm| vm.press_power_button(request))
            }
            "ReadConsole" => self.read_console(decode(request)?).await.to_wire(),
            "WriteConsole" => {
                let WriteConsoleRequest { data, .. } = decode(request)?;
                self.change(|vm| vm.print(&String::from_utf8_lossy(&data).replacen("ping", "probe pong", 1)));
                let accepted = data.len() as u32;
                WriteConsoleResponse { accepted }.to_wire()
            }
            other => return Err(Status::unimplemented(format!("the stand-in VMM lacks {other}"))),
        })
    }

    async fn serve(self: Arc<Self>, call: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let path = call.uri().path().to_owned();
        let method = service_fn(move |request: Request<Bytes>| {
            let (vmm, path) = (Arc::clone(&self), path.clone());
            async move { vmm.answer(&path, request.into_inner()).await.map(Response::new) }
        });
        Ok(Grpc::new(Encoded).unary(method, call).await)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(config_file: &Path) -> Result<()> {
    let lock = File::options()
        .create(true)
        .append(true)
        .open(config_file.with_file_name("lock"))?;
    lock.try_lock()?;
    let config = Config::parse(&fs::read_to_string(config_file)?)?;
    let calls = UnixListenerStream::new(UnixListener::bind(&config.socket)?);
    let vmm = Arc::new(StandIn(watch::Sender::new(Vm {
        permission: RunPermission::new_cold_start(config.epoch),
        info: VmmInfo {
            vm: config.vm.clone(),
            epoch: config.epoch,
            pid: std::process::id(),
            devices: Some(VmmDevices {
                power_button_ready: true,
                ..VmmDevices::default()
            }),
            ..VmmInfo::default()
        },
        console: Vec::new(),
        obeys_button: config.cmdline.contains("fault=button"),
    })));
    let served = Arc::clone(&vmm);
    let service = service_fn(move |call: http::Request<Body>| Arc::clone(&served).serve(call));
    tokio::select! {
        ended = Server::builder().serve_with_incoming(service, calls) => ended?,
        () = vmm.run_guest() => {}
    }
    Ok(())
}

fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [option, file] if option == "--config" => run(Path::new(file))?,
        [option] if option == "--version" => println!("drover-vmm {}", env!("CARGO_PKG_VERSION")),
        [option] if option == "--device-model" => println!("{DEVICE_MODEL}"),
        _ => return Ok(ExitCode::from(USAGE)),
    }
    Ok(ExitCode::SUCCESS)
}
