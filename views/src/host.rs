//! A host.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::drain::{CordonView, DrainView};
use crate::reason::ReasonView;
use crate::upgrade::VmmView;
use crate::volume::PoolView;
use crate::wire::some;

/// A host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostView {
    /// Its name.
    pub name: String,
    /// `up` or `down`.
    pub state: &'static str,
    /// `rack=a`, by key.
    pub labels: Vec<String>,
    /// VMs placed on it.
    pub vms: u32,
    /// CPUs of the host.
    pub cpus: u32,
    /// Virtual CPUs of the VMs placed on it.
    pub used_vcpus: u32,
    /// What guests may use.
    pub memory_mib: u64,
    /// What the VMs placed on it use.
    pub used_memory_mib: u64,
    /// `ip:port` of its agent.
    pub agent_addr: String,
    /// Migrations to it come to this address.
    pub migration_ip: String,
    /// Of its agent.
    pub version: String,
    /// The VMM that is installed; null: it could not be asked.
    pub vmm: Option<VmmView>,
    /// Version of the save-state it writes.
    pub device_model: u32,
    /// Of its kernel.
    pub boot_id: String,
    /// When its agent's certificate ends, Unix seconds; null: not known.
    pub certificate_until_s: Option<u64>,
    /// The images it has.
    pub images: Vec<HostImageView>,
    /// Storage for volumes that it reaches.
    pub pools: Vec<String>,
    /// Space and problems of the pools that it is configured with; empty: not known.
    pub pool_status: Vec<PoolView>,
    /// Networks of kind `bridge` that it offers.
    pub networks: Vec<String>,
    /// Its address in tunnels; null: it offers no network of kind `vxlan`.
    pub vxlan: Option<String>,
    /// `ok`, or why it offers less than it is configured to; null: nothing is configured.
    pub networking: Option<String>,
    /// `ok`, or why it cannot be the gateway host of networks with NAT; null: it offers no tunnels.
    pub nat: Option<String>,
    /// `ok`, or what its VMMs' sandbox lacks; null: it did not say.
    pub sandbox: Option<String>,
    /// `ok`, or why its VMs have no volumes on exports of NBD servers; null: its agent knows none.
    pub exports: Option<String>,
    /// What KVM offers.
    pub kvm_caps: Vec<String>,
    /// The CPU's features.
    pub cpu_features: Vec<String>,
    /// What it has of the CPU features that guests see only if all hosts have them.
    pub optional_cpu_features: Vec<String>,
    /// The same for the instructions that only guests of the CPU profile `cluster` see.
    pub cpu_extensions: Vec<String>,
    /// What switches it off when it is lost; null: nothing does.
    pub bmc: Option<String>,
    /// Why it could not be switched off when it was lost last; null: it could.
    pub bmc_problem: Option<ReasonView>,
    /// Since when it gets no VMs, because it was lost too often; null: it does. Unix milliseconds.
    pub quarantined_ms: Option<u64>,
    /// Why it gets no VMs, since a person wants that; null: it does.
    pub cordon: Option<CordonView>,
    /// Its last drain, until its VMs are back.
    pub drain: Option<DrainView>,
    /// Unix milliseconds.
    pub registered_ms: u64,
    /// Unix milliseconds.
    pub changed_ms: u64,
}

/// An image as one host has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostImageView {
    /// Its name.
    pub name: String,
    /// `elf-pvh`, `elf-linux`, `bzimage`, `disk`, `qcow2`, `initrd`, `invalid`, or another format, e.g. `vmdk`.
    pub kind: String,
    /// Its length.
    pub bytes: u64,
    /// The size of the disk that it is the content of.
    pub disk_bytes: Option<u64>,
    /// Its BLAKE3 digest; empty until the host has computed it.
    pub blake3: String,
    /// Why it cannot be used.
    pub problem: Option<String>,
    /// The command that makes a usable image of it.
    pub remedy: Option<String>,
}

fn host_state_word(state: v1::HostState) -> &'static str {
    match state {
        v1::HostState::Unspecified => "unspecified",
        v1::HostState::Up => "up",
        v1::HostState::Down => "down",
    }
}

impl From<v1::Host> for HostView {
    fn from(host: v1::Host) -> Self {
        let state = host_state_word(host.state());
        let spec = host.spec.unwrap_or_default();
        let capacity = spec.capacity.unwrap_or_default();
        Self {
            name: spec.name,
            state,
            labels: host.labels,
            vms: host.vms,
            cpus: capacity.cpus,
            used_vcpus: host.used_vcpus,
            memory_mib: capacity.memory_mib,
            used_memory_mib: host.used_memory_mib,
            agent_addr: spec.agent_addr,
            migration_ip: spec.migration_ip,
            version: spec.version,
            vmm: spec.vmm.map(VmmView::from),
            device_model: spec.device_model,
            boot_id: spec.boot_id,
            certificate_until_s: some(spec.certificate_until_s),
            images: spec.images.into_iter().map(HostImageView::from).collect(),
            pools: spec.pools,
            pool_status: host.pools.into_iter().map(PoolView::from).collect(),
            networks: spec.networks,
            vxlan: some(spec.vxlan),
            networking: some(spec.networking),
            nat: some(spec.nat),
            sandbox: some(spec.sandbox),
            exports: some(spec.exports),
            kvm_caps: spec.kvm_caps,
            cpu_features: spec.cpu_features,
            optional_cpu_features: spec.optional_cpu_features,
            cpu_extensions: spec.cpu_extensions,
            bmc: host.bmc.as_ref().map(|bmc| bmc.url.clone()),
            bmc_problem: ReasonView::from_proto(host.bmc.and_then(|bmc| bmc.problem)),
            quarantined_ms: some(host.quarantined_ms),
            cordon: host.cordon.map(CordonView::from),
            drain: host.drain.map(DrainView::from),
            registered_ms: host.registered_ms,
            changed_ms: host.changed_ms,
        }
    }
}

impl From<v1::Image> for HostImageView {
    fn from(image: v1::Image) -> Self {
        let v1::Image {
            name,
            kind,
            bytes,
            blake3,
            problem,
            disk_bytes,
            remedy,
        } = image;
        Self {
            name,
            kind,
            bytes,
            disk_bytes: some(disk_bytes),
            blake3,
            problem: some(problem),
            remedy: some(remedy),
        }
    }
}
