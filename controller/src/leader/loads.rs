//! The load that agents have reported to this controller while it was the leader.
//!
//! Readers lock a table for one object at a time, so that a long list does not hold up heartbeats.

use std::collections::HashMap;
use std::time::Instant;

use drover_proto::v1::{ConnectionTable, Load, LoadReport, Vm};
use drover_state::balance::CpuUses;
use drover_state::{State, epoch_of, host_of, occupies, uuid_of};
use parking_lot::Mutex;

use super::firewall_reports::FirewallReports;
use super::load_series::{CURRENT_FOR, LoadSeries};

/// Maximum number of VMs read from one report; more than any host runs.
const RUNS_MAX: usize = 4_096;
/// Number of new series between sweeps that drop the series of deleted objects.
const ADDED_PER_SWEEP: usize = 1_024;

/// Distinguishes VMs of the same name: the UUID and, for clusters without UUIDs, the creation time.
type Identity<'a> = (&'a str, u64);
/// Placeholder identity for hosts, which are identified by name alone.
const HOST: Identity<'static> = ("", 0);

#[derive(Debug)]
struct Entry {
    uuid: String,
    created_ms: u64,
    series: Box<LoadSeries>,
}

#[derive(Debug, Default)]
struct Table {
    entries: HashMap<String, Entry>,
    added: usize,
}

impl Table {
    fn get(&mut self, name: &str, identity: Identity<'_>) -> Option<&mut LoadSeries> {
        let entry = self.entries.get_mut(name)?;
        ((entry.uuid.as_str(), entry.created_ms) == identity).then_some(&mut *entry.series)
    }

    fn add(
        &mut self,
        name: &str,
        identity: Identity<'_>,
        load: Load,
        now: Instant,
        exists: impl Fn(&str) -> bool,
    ) {
        if let Some(series) = self.get(name, identity) {
            return series.add(load, now);
        }
        self.added += 1;
        if self.added.is_multiple_of(ADDED_PER_SWEEP) {
            self.entries.retain(|name, _| exists(name));
        }
        let entry = Entry {
            uuid: identity.0.to_owned(),
            created_ms: identity.1,
            series: Box::new(LoadSeries::new(load, now)),
        };
        self.entries.insert(name.to_owned(), entry);
    }
}

/// The load of all VMs and hosts.
#[derive(Debug, Default)]
pub struct Loads {
    vms: Mutex<Table>,
    hosts: Mutex<Table>,
    /// Each host's connection table, with the time of its report.
    connections: Mutex<HashMap<String, (Instant, ConnectionTable)>>,
    pub(crate) firewall: FirewallReports,
}

impl Loads {
    /// Stores a host's report. Only runs that are placed on that host count.
    pub(crate) fn note(&self, state: &State, host: &str, report: &LoadReport, now: Instant) {
        if let Some(load) = report.host {
            self.hosts
                .lock()
                .add(host, HOST, load, now, |name| state.host(name).is_some());
        }
        if let Some(table) = report.connections {
            let mut tables = self.connections.lock();
            if tables.insert(host.to_owned(), (now, table)).is_none() {
                tables.retain(|name, _| state.host(name).is_some());
            }
        }
        for run in report.runs.iter().take(RUNS_MAX) {
            if let Some(vm) = state.vm(&run.vm)
                && occupies(vm)
                && (host_of(vm), epoch_of(vm)) == (host, run.epoch)
            {
                self.firewall.note(run, now);
                let Some(load) = run.load else { continue };
                let exists = |name: &str| state.vm(name).is_some();
                self.vms
                    .lock()
                    .add(&run.vm, identity(vm), bounded(vm, load), now, exists);
            }
        }
    }

    pub(crate) fn of_vm<T>(&self, vm: &Vm, read: impl FnOnce(&LoadSeries) -> Option<T>) -> Option<T> {
        read(self.vms.lock().get(&vm.spec.as_ref()?.name, identity(vm))?)
    }

    pub(crate) fn of_host<T>(&self, host: &str, read: impl FnOnce(&LoadSeries) -> Option<T>) -> Option<T> {
        read(self.hosts.lock().get(host, HOST)?)
    }

    /// The VM's name and load, if it runs and has a recent report.
    pub(crate) fn current_of_vm<'a>(&self, vm: &'a Vm, now: Instant) -> Option<(&'a str, Load)> {
        self.of_running_vm(vm, |series| series.current(now))
    }

    /// Like [`Self::current_of_vm`], but averaged over a minute, because scrapes are less frequent than reports.
    pub(crate) fn last_minute_of_vm<'a>(&self, vm: &'a Vm, now: Instant) -> Option<(&'a str, Load)> {
        self.of_running_vm(vm, |series| series.last_minute(now))
    }

    fn of_running_vm<'a>(
        &self,
        vm: &'a Vm,
        read: impl FnOnce(&LoadSeries) -> Option<Load>,
    ) -> Option<(&'a str, Load)> {
        let load = self.of_vm(vm, read).filter(|_| occupies(vm))?;
        Some((&vm.spec.as_ref()?.name, load))
    }

    /// Name and load of each host that has a recent report.
    pub(crate) fn current_of_hosts<'a>(&self, state: &'a State, now: Instant) -> Vec<(&'a str, Load)> {
        host_names(state)
            .filter_map(|host| Some((host, self.of_host(host, |series| series.current(now))?)))
            .collect()
    }

    /// Name and connection table of each host that has reported one recently.
    pub(crate) fn connection_tables<'a>(
        &self,
        state: &'a State,
        now: Instant,
    ) -> Vec<(&'a str, ConnectionTable)> {
        let recent = |host: &'a str| {
            let (at, table) = *self.connections.lock().get(host)?;
            (now.duration_since(at) < CURRENT_FOR).then_some((host, table))
        };
        host_names(state).filter_map(recent).collect()
    }

    /// CPU usage of hosts and VMs, for load balancing.
    pub(crate) fn cpu_uses(&self, state: &State, now: Instant) -> CpuUses {
        let read = |series: &LoadSeries| series.cpu_use(now);
        let of_host = |host: &str| Some((host.to_owned(), self.of_host(host, read)?));
        let of_vm = |vm: &Vm| Some((vm.spec.as_ref()?.name.clone(), self.of_vm(vm, read)?));
        CpuUses {
            hosts: host_names(state).filter_map(of_host).collect(),
            vms: state.vms().filter_map(of_vm).collect(),
        }
    }
}

fn host_names(state: &State) -> impl Iterator<Item = &str> {
    state
        .hosts()
        .filter_map(|host| Some(host.spec.as_ref()?.name.as_str()))
}

fn identity(vm: &Vm) -> Identity<'_> {
    match uuid_of(vm) {
        "" => ("", vm.created_ms),
        uuid => (uuid, 0),
    }
}

/// Clamps the load to the VM's vCPUs and memory.
fn bounded(vm: &Vm, load: Load) -> Load {
    let (cpus, memory_mib) = vm
        .spec
        .as_ref()
        .map_or((0, 0), |spec| (spec.vcpus, spec.memory_mib));
    let cpu_millicores = load.cpu_millicores.min(cpus * 1_000);
    Load {
        cpus,
        cpu_millicores,
        cpu_wait_millicores: load.cpu_wait_millicores.min(cpus * 1_000 - cpu_millicores),
        memory_bytes: load.memory_bytes.min(memory_mib << 20),
        per_second: load.per_second,
        io_per_hour: load.io_per_hour,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_of_deleted_objects_does_not_accumulate() {
        let mut table = Table::default();
        for number in 0..3 * ADDED_PER_SWEEP {
            table.add(
                &number.to_string(),
                HOST,
                Load::default(),
                Instant::now(),
                |name| name == "0",
            );
            assert!(table.entries.len() <= ADDED_PER_SWEEP + 1);
        }
        assert!(table.get("0", HOST).is_some());
    }
}
