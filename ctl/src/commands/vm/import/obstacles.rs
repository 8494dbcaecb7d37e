//! Finds the common reasons for which the cluster would refuse an import, before hours of uploading. The controllers still
//! decide.

use drover_proto::boot::{Firmware, check_uefi_memory};
use drover_proto::vcpus::VCPUS_MAX;
use drover_proto::{ApiError, Code, rpc, v1};

use super::plan::Plan;
use crate::client::RetryPolicy;
use crate::commands::Session;
use crate::commands::vm::boot;
use crate::failure::Result;

/// The limits of a VM.
const MEMORY_MIB_MIN: u64 = 16;
const MEMORY_MIB_MAX: u64 = 1 << 20;
const NICS_MAX: u64 = 4;
const DISKS_MAX: u64 = 24;

fn refuse(code: Code, message: String) -> Result<()> {
    Err(ApiError::new(code, message).into())
}

/// Fails with the first obstacle.
pub async fn check(session: &Session, plan: &Plan) -> Result<()> {
    let (client, spec) = (&session.client, plan.spec());
    if let Some(message) = &plan.refusal {
        return refuse(Code::InvalidArgument, message.clone());
    }
    check_limits(&spec)?;
    if spec.firmware() == Some(Firmware::Uefi) {
        check_uefi_memory("--memory", spec.memory_mib)?;
    }
    boot::check_known(session, Some(&spec)).await?;
    check_vms(&spec, &client.vms(RetryPolicy::default()).await?)?;
    let is_wanted = |volume: &&v1::Volume| spec.disks.iter().any(|disk| disk.volume == volume.name);
    if let Some(volume) = client.volumes().await?.iter().find(is_wanted) {
        let message = format!("volume {} already exists; choose another --name", volume.name);
        return refuse(Code::VolumeExists, message);
    }
    let networks = client
        .ask::<rpc::ListNetworks>(Default::default())
        .await?
        .networks;
    let is_unknown = |nic: &&v1::VmNic| networks.iter().all(|network| network.name != nic.network);
    if let Some(nic) = spec.nics.iter().find(is_unknown) {
        let message = format!("network {:?} not found; see `ctl network list`", nic.network);
        return refuse(Code::NetworkNotFound, message);
    }
    check_hosts(&spec, &plan.pool, hosts(session).await?)
}

/// The cluster's hosts. A caller who may not list them may not import either.
pub async fn hosts(session: &Session) -> Result<Vec<v1::Host>> {
    match session.client.hosts(RetryPolicy::default()).await {
        Err(denial) if denial.code == Code::Denied.as_str() => {
            Err(denial.followed_by("a team cannot import VMs: ask an operator of the whole cluster"))
        }
        listed => listed,
    }
}

fn check_limits(spec: &v1::VmSpec) -> Result<()> {
    let (disks, nics) = (spec.disks.len() as u64, spec.nics.len() as u64);
    for (what, has, allowed, remedy) in [
        (
            "vCPUs",
            spec.vcpus.into(),
            1..=u64::from(VCPUS_MAX),
            "pass --vcpus",
        ),
        (
            "MiB of memory",
            spec.memory_mib,
            MEMORY_MIB_MIN..=MEMORY_MIB_MAX,
            "pass --memory",
        ),
        ("NICs", nics, 0..=NICS_MAX, "pass --nic less often"),
        ("disks", disks, 0..=DISKS_MAX, "remove some from the descriptor"),
    ] {
        if !allowed.contains(&has) {
            let (least, most) = allowed.into_inner();
            let message = format!("the VM would have {has} {what}, expected {least} to {most}; {remedy}");
            return refuse(Code::InvalidArgument, message);
        }
    }
    Ok(())
}

fn check_vms(new: &v1::VmSpec, vms: &[v1::Vm]) -> Result<()> {
    let mut specs = vms.iter().flat_map(|vm| &vm.spec);
    if specs.clone().any(|spec| spec.name == new.name) {
        let message = format!("VM {} already exists; choose another --name", new.name);
        return refuse(Code::VmExists, message);
    }
    let is_wanted = |has: &&v1::VmNic| {
        !has.unplugged && new.nics.iter().any(|nic| nic.mac.eq_ignore_ascii_case(&has.mac))
    };
    match specs.find_map(|spec| Some((&spec.name, &spec.nics.iter().find(is_wanted)?.mac))) {
        Some((vm, mac)) => refuse(
            Code::AddressInUse,
            format!("MAC {mac} is used by VM {vm}; pass --new-macs"),
        ),
        None => Ok(()),
    }
}

fn check_hosts(spec: &v1::VmSpec, pool: &str, hosts: Vec<v1::Host>) -> Result<()> {
    let for_guests = |host: v1::Host| {
        let capacity = host.guest_capacity();
        let mut spec = host.spec?;
        spec.capacity = spec.capacity.and(Some(capacity));
        Some(spec)
    };
    let mut hosts: Vec<v1::HostSpec> = hosts.into_iter().filter_map(for_guests).collect();
    hosts.retain(|host| spec.disks.is_empty() || host.pools.iter().any(|has| has == pool));
    if hosts.is_empty() {
        let message = format!("no host has pool {pool}; choose one from `ctl host show` with --pool");
        return refuse(Code::PoolNotFound, message);
    }
    if let Some(firmware) = spec.firmware() {
        hosts.retain(|host| firmware.is_in(&host.firmware));
        if hosts.is_empty() {
            let package = firmware.package();
            let message =
                format!("no host with pool {pool} has {firmware} firmware; install the package {package}");
            return refuse(Code::FirmwareUnusable, message);
        }
    }
    let largest = hosts
        .iter()
        .flat_map(|host| &host.capacity)
        .map(|has| has.memory_mib)
        .max();
    match largest.filter(|largest| *largest < spec.memory_mib) {
        Some(largest) => {
            let needed = spec.memory_mib;
            let message = format!(
                "the VM needs {needed} MiB of memory, but the largest suitable host has {largest}; pass --memory"
            );
            refuse(Code::NoHostFits, message)
        }
        None => Ok(()),
    }
}
