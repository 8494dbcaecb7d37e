//! A host's VMM processes, which are models ([`crate::vmm`]) without a sandbox.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use drover_node_agent::vmm::handle::VmmHandle;
use drover_node_agent::vmm::processes::{Descriptors, Exit, Installed, Processes};
use drover_pki::{Link, PendingAnswer, Transport};
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::nbd::Export;
use drover_proto::v1::{HostSpec, KvmCpu, LookAtExportResponse, VmmBuild};
use drover_proto::{ApiError, Code};
use drover_vmm_config::{Config, DEVICE_MODEL};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;

use crate::kernel::{MachineId, ProcessId};
use crate::storage;
use crate::vmm::Vmm;

/// What all hosts show to guests of the default CPU profile.
const CPU_EXTENSION: &str = "aes";

/// The VMMs of one boot of a machine.
pub struct Vmms {
    pub machine: MachineId,
    /// The process whose tasks they are.
    pub process: ProcessId,
    /// The number of the installed build.
    pub build: watch::Receiver<u64>,
}

/// The socket in a VMM's folder, which is missing until the VMM has started.
struct Socket {
    machine: MachineId,
    folder: PathBuf,
    link: OnceLock<Link>,
}

impl Transport for Socket {
    fn call(&self, request: Request<Body>) -> PendingAnswer {
        let connect = || {
            let vmm = Vmm::find(self.machine, &self.folder)?;
            Some(self.link.get_or_init(|| vmm.link()))
        };
        match self.link.get().or_else(connect) {
            Some(link) => link.clone().call(request),
            None => Box::pin(async { Err(Status::unavailable("no VMM listens")) }),
        }
    }
}

fn build(number: u64) -> VmmBuild {
    VmmBuild {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: format!("{number:08x}"),
    }
}

fn exit(how: &str) -> Exit {
    let reason = ApiError::new(Code::VmmDied, format!("the VMM's process ended ({how})")).into();
    Exit { reason, lock: None }
}

impl Vmms {
    fn find(&self, vmm: &VmmHandle) -> Option<Vmm> {
        Vmm::find(self.machine, &vmm.folder)
    }
}

#[tonic::async_trait]
impl Processes for Vmms {
    async fn describe(&self, spec: &mut HostSpec, _: Instant) {
        spec.vmm = Some(build(*self.build.borrow()));
        spec.device_model = DEVICE_MODEL;
        spec.cpu_extensions = vec![CPU_EXTENSION.to_owned()];
        // Hosts have different TSC rates, and can all take each other's guests.
        spec.kvm_cpu = Some(KvmCpu {
            tsc_khz: 2_000_000 + 100_000 * u32::from(spec.name.bytes().next_back().unwrap_or(0) % 4),
            tsc_scaling: true,
            address_bits: 46,
            level_features: vec!["sse2".to_owned()],
            other_features: Vec::new(),
        });
        for feature in [&mut spec.sandbox, &mut spec.post_copy, &mut spec.exports] {
            "ok".clone_into(feature);
        }
    }

    async fn wait_for_change(&self, spec: &HostSpec) {
        let mut installed = self.build.clone();
        let differs = |number: &u64| Some(build(*number)) != spec.vmm;
        let is_dropped = installed.wait_for(differs).await.is_err();
        if is_dropped {
            std::future::pending::<()>().await;
        }
    }

    async fn installed(&self) -> Result<Installed, ApiError> {
        Ok(Installed {
            device_model: DEVICE_MODEL,
            cpu_features: vec![CPU_EXTENSION.to_owned()],
            sandbox: None,
        })
    }

    async fn probe_export(&self, export: &Export) -> Result<LookAtExportResponse, ApiError> {
        storage::look_at_export(&export.to_string())
    }

    fn start(&self, _: &VmmHandle, config: &Config) -> Result<(), ApiError> {
        let installed = build(*self.build.borrow());
        Vmm::start(self.machine, self.process, config.clone(), installed);
        Ok(())
    }

    fn adopt(&self, vmm: &VmmHandle) -> Option<Exit> {
        self.find(vmm).is_none().then(|| exit("while no agent watched"))
    }

    async fn wait_for_exit(&self, vmm: &VmmHandle) -> Exit {
        match self.find(vmm) {
            Some(vmm) => exit(&vmm.exited().await),
            None => exit("its lock is free"),
        }
    }

    async fn kill(&self, vmm: &VmmHandle) -> io::Result<u32> {
        self.find(vmm).ok_or(io::ErrorKind::NotFound)?.kill();
        Ok(0)
    }

    fn link(&self, folder: &Path, _: Option<&DedicatedConnection>) -> Link {
        Link::over(Arc::new(Socket {
            machine: self.machine,
            folder: folder.to_owned(),
            link: OnceLock::new(),
        }))
    }

    async fn pass(&self, _: &Path, _: Descriptors<'_>) -> Result<(), ApiError> {
        Ok(())
    }
}
