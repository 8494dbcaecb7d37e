//! A host.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::bmc::BmcIdentityView;
use crate::ceph::HostCephView;
use crate::drain::{CordonView, DrainView};
use crate::enums::view_enum;
use crate::link::lost_link_name;
use crate::maintenance::HostUpdatesView;
use crate::reason::ReasonView;
use crate::status::{StatusTone, StatusView};
use crate::upgrade::VmmView;
use crate::volume::PoolView;
use crate::wire::some;

/// A host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostView {
    /// Name of the host.
    pub name: String,
    /// Current state of the host.
    pub state: HostState,
    /// What the host is doing, and what it waits for.
    pub status: StatusView,
    /// Reason why the host is unreachable (`heard_by_witnesses`, `witnesses_missing`), with the remedy; null in any other
    /// state.
    pub unreachable: Option<ReasonView>,
    /// Time at which the fencing of the unreachable host was requested, in Unix milliseconds; null if it is not being fenced.
    pub fenced_ms: Option<u64>,
    /// Problem of the agent's data folder; null if there is none. With `data_folder_slow` the host gets only VMs that no
    /// other host can take, with `data_folder_unusable` none.
    pub problem: Option<ReasonView>,
    /// Pool or guest network that the host has lost (`pool_lost`, `network_lost`); null if there is none.
    pub outage: Option<ReasonView>,
    /// Labels of the host, such as `rack=a`, sorted by key.
    pub labels: Vec<String>,
    /// Number of VMs placed on the host.
    pub vms: u32,
    /// Number of CPUs of the host.
    pub cpus: u32,
    /// Number of vCPUs of the VMs on the host, including reservations for migrations.
    pub used_vcpus: u32,
    /// Memory that the host offers to guests, in MiB. Excludes the memory that is reserved for Ceph.
    pub memory_mib: u64,
    /// Memory of the VMs on the host, including reservations for migrations, in MiB.
    pub used_memory_mib: u64,
    /// Address of the host's agent, as `ip:port`.
    pub agent_addr: String,
    /// IP address of the host on its second link; null if it has one link.
    pub second_ip: Option<String>,
    /// Link that the host has lost, `first` or `second`; null if it has lost none.
    pub lost_link: Option<String>,
    /// Names of the witnesses that the host's keeper was given; empty if it has none.
    pub witnesses: Vec<String>,
    /// Reason why no witnesses would extend the host's leases; null if they would, or if the controller is too old to say.
    pub witness_problem: Option<String>,
    /// IP address at which the host receives migrations.
    pub migration_ip: String,
    /// Bandwidth limit for all migrations that leave the host, and separately for all that arrive, in MiB per second; null
    /// if there is no limit.
    pub migration_bandwidth_mib_s: Option<u64>,
    /// Version of the host's agent.
    pub version: String,
    /// VMM installed on the host; null if the agent could not query it.
    pub vmm: Option<VmmView>,
    /// Newest device model that the host supports. The host cannot run a VM with a higher one.
    pub device_model: u32,
    /// Firmware with which VMs can boot on the host: `bios`, `uefi`.
    pub firmware: Vec<String>,
    /// Boot ID of the host's kernel; changes with each reboot.
    pub boot_id: String,
    /// Time at which the agent's certificate expires, in Unix seconds; null if unknown.
    pub certificate_until_s: Option<u64>,
    /// Images on the host, sorted by name.
    pub images: Vec<HostImageView>,
    /// Names of the pools that the host offers.
    pub pools: Vec<String>,
    /// Space and problems of the pools configured on the host; empty if unknown to the answering controller.
    pub pool_status: Vec<PoolView>,
    /// Ceph daemons on the host; null if none are known.
    pub ceph: Option<HostCephView>,
    /// Names of the networks of kind `bridge` that the host offers.
    pub networks: Vec<String>,
    /// IP address of the host's VXLAN tunnels; null if the host offers no networks of kind `vxlan`.
    pub vxlan: Option<String>,
    /// `ok`, or the reason why the host does not offer all configured networks; null if none are configured.
    pub networking: Option<String>,
    /// `ok`, or the reason why the host cannot be the gateway host of networks with NAT; null if the host offers no
    /// tunnels.
    pub nat: Option<String>,
    /// `ok`, or the reason why the host cannot enforce firewall policies; null if not reported.
    pub firewall: Option<String>,
    /// Bridges that the host offers in addition to those of its agent's configuration.
    pub bridges: Vec<HostBridgeView>,
    /// `ok`, or the protections that the VMM sandbox lacks on the host; null if not reported.
    pub sandbox: Option<String>,
    /// `ok`, or the reason why VMs on the host cannot use volumes on NBD exports; null if not reported.
    pub exports: Option<String>,
    /// Names of the KVM capabilities of the host.
    pub kvm_caps: Vec<String>,
    /// Names of the CPU features of the host.
    pub cpu_features: Vec<String>,
    /// CPU features of the host that guests see only if all hosts have them.
    pub optional_cpu_features: Vec<String>,
    /// Instruction set extensions of the host that guests see only with the CPU profile `cluster`, and only if all
    /// hosts have them.
    pub cpu_extensions: Vec<String>,
    /// Rate of the host's time stamp counter (TSC), in kHz; null if not reported.
    pub tsc_khz: Option<u32>,
    /// Whether the host can run guests whose TSC has another rate; null if not reported.
    pub tsc_scaling: Option<bool>,
    /// Width of guests' physical addresses on the host, in bits; null if not reported.
    pub address_bits: Option<u32>,
    /// URL of the BMC that powers the host off when it is lost; null if none is configured.
    pub bmc: Option<String>,
    /// Whether the BMC controls this host; null if no BMC is configured.
    pub bmc_identity: Option<BmcIdentityView>,
    /// Reason why the last power-off through the BMC failed; null if it did not fail.
    pub bmc_problem: Option<ReasonView>,
    /// Reason why the BMC could not power the host off, according to its regular check; null if the check passed.
    pub bmc_check_problem: Option<ReasonView>,
    /// Time at which the host was quarantined for being lost too often, in Unix milliseconds; null if it is not
    /// quarantined.
    pub quarantined_ms: Option<u64>,
    /// Cordon of the host; null if the host is not cordoned.
    pub cordon: Option<CordonView>,
    /// Latest drain of the host; null if there was none, or the host is back in service.
    pub drain: Option<DrainView>,
    /// Updates that the host needs; null if it has not checked since its boot, or cannot install any.
    pub updates: Option<HostUpdatesView>,
    /// Time at which the host registered, in Unix milliseconds.
    pub registered_ms: u64,
    /// Time of the last change of the host's state or configuration, in Unix milliseconds.
    pub changed_ms: u64,
}

/// A bridged network of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostBridgeView {
    /// Name of the network.
    pub network: String,
    /// Name of a bridge, or of an interface without addresses.
    pub interface: String,
}

impl From<v1::HostBridge> for HostBridgeView {
    fn from(v1::HostBridge { network, interface }: v1::HostBridge) -> Self {
        Self { network, interface }
    }
}

/// An image file on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostImageView {
    /// Name of the image.
    pub name: String,
    /// Format as reported by the host: `elf-pvh`, `elf-linux`, `bzimage`, `disk`, `qcow2`, `iso`, `initrd`, `invalid`, or
    /// another one such as `vmdk` or `xz`.
    pub kind: String,
    /// Size of the file, in bytes.
    pub bytes: u64,
    /// Size of the disk that the image contains, in bytes; null if it is not a disk image.
    pub disk_bytes: Option<u64>,
    /// BLAKE3 digest of the file, in hexadecimal; empty until the host has computed it.
    pub blake3: String,
    /// Reason why the image cannot be used; null if it can.
    pub problem: Option<String>,
    /// Command that converts the image into a usable one; null if none is needed or known.
    pub remedy: Option<String>,
}

view_enum! {
    /// State of a host.
    HostState {
        /// The host renews its lease.
        Up = "up",
        /// The lease of the host has expired.
        Down = "down",
        /// The leader does not hear the host, but its guests may still run. Its VMs do not fail over.
        Unreachable = "unreachable",
        /// A value that this version does not know.
        Unspecified = "unspecified",
    }
}

impl HostState {
    /// The state of the host. In gRPC an unreachable host is up.
    pub fn of(host: &v1::Host) -> Self {
        if host.unreachable.is_some() {
            Self::Unreachable
        } else {
            host.state().into()
        }
    }

    /// Seriousness of the state alone.
    pub fn tone(self) -> StatusTone {
        match self {
            Self::Up => StatusTone::Good,
            Self::Unspecified => StatusTone::Warn,
            Self::Down | Self::Unreachable => StatusTone::Bad,
        }
    }
}

impl From<v1::HostState> for HostState {
    fn from(state: v1::HostState) -> Self {
        match state {
            v1::HostState::Up => Self::Up,
            v1::HostState::Down => Self::Down,
            v1::HostState::Unspecified => Self::Unspecified,
        }
    }
}

impl From<HostState> for v1::HostState {
    fn from(state: HostState) -> Self {
        match state {
            HostState::Up | HostState::Unreachable => Self::Up,
            HostState::Down => Self::Down,
            HostState::Unspecified => Self::Unspecified,
        }
    }
}

impl From<v1::Host> for HostView {
    fn from(host: v1::Host) -> Self {
        let state = HostState::of(&host);
        let unreachable = host.check_not_unreachable().err().map(v1::Reason::from);
        let lost_link = lost_link_name(host.lost_link());
        let witnesses = host.terms.last().into_iter().flat_map(|terms| &terms.witnesses);
        let witnesses = witnesses.map(|witness| witness.name.clone()).collect();
        let capacity = host.guest_capacity();
        let status = match host.status {
            Some(status) => StatusView::from(status),
            None => StatusView::plain(
                state.as_str(),
                state.tone(),
                &[&unreachable, &host.problem, &host.outage],
            ),
        };
        let spec = host.spec.unwrap_or_default();
        Self {
            name: spec.name,
            state,
            status,
            unreachable: ReasonView::from_proto(unreachable),
            fenced_ms: some(host.fenced_ms),
            problem: ReasonView::from_proto(host.problem),
            outage: ReasonView::from_proto(host.outage),
            labels: host.labels,
            vms: host.vms,
            cpus: capacity.cpus,
            used_vcpus: host.used_vcpus,
            memory_mib: capacity.memory_mib,
            used_memory_mib: host.used_memory_mib,
            agent_addr: spec.agent_addr,
            second_ip: some(spec.second_ip),
            lost_link,
            witnesses,
            witness_problem: some(host.witness_problem),
            migration_ip: spec.migration_ip,
            migration_bandwidth_mib_s: some(host.migration_bandwidth_mib_s),
            version: spec.version,
            vmm: spec.vmm.map(VmmView::from),
            device_model: spec.device_model,
            firmware: spec.firmware,
            boot_id: spec.boot_id,
            certificate_until_s: some(spec.certificate_until_s),
            images: spec.images.into_iter().map(HostImageView::from).collect(),
            pools: spec.pools,
            pool_status: host.pools.into_iter().map(PoolView::from).collect(),
            ceph: host.ceph.map(HostCephView::from),
            networks: spec.networks,
            vxlan: some(spec.vxlan),
            networking: some(spec.networking),
            nat: some(spec.nat),
            firewall: some(spec.firewall),
            bridges: host.bridges.into_iter().map(HostBridgeView::from).collect(),
            sandbox: some(spec.sandbox),
            exports: some(spec.exports),
            kvm_caps: spec.kvm_caps,
            cpu_features: spec.cpu_features,
            optional_cpu_features: spec.optional_cpu_features,
            cpu_extensions: spec.cpu_extensions,
            tsc_khz: spec.kvm_cpu.as_ref().and_then(|cpu| some(cpu.tsc_khz)),
            tsc_scaling: spec.kvm_cpu.as_ref().map(|cpu| cpu.tsc_scaling),
            address_bits: spec.kvm_cpu.as_ref().and_then(|cpu| some(cpu.address_bits)),
            bmc: host.bmc.as_ref().map(|bmc| bmc.url.clone()),
            bmc_identity: host.bmc.as_ref().map(BmcIdentityView::from),
            bmc_check_problem: ReasonView::from_proto(
                host.bmc.as_ref().and_then(|bmc| bmc.check_problem.clone()),
            ),
            bmc_problem: ReasonView::from_proto(host.bmc.and_then(|bmc| bmc.problem)),
            quarantined_ms: some(host.quarantined_ms),
            cordon: host.cordon.map(CordonView::from),
            drain: host.drain.map(DrainView::from),
            updates: host.updates.map(HostUpdatesView::from),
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
