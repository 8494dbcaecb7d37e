//! State queries that use the table indexes instead of scanning.

use std::collections::BTreeSet;

use drover_proto::v1::{Host, Migration, Vm};

use crate::state::index::{By, VmBy};
use crate::state::{State, host_of, spec_of};

/// All lists of VMs and hosts are sorted by name.
impl State {
    /// At most `limit` migrations from one host to another that have a measured blackout, newest first.
    pub(crate) fn measured_migrations(&self, from: &str, to: &str, limit: usize) -> Vec<&Migration> {
        let (routes, route) = (self.migrations.totals(), (from.to_owned(), to.to_owned()));
        let numbers = routes.get(&route).cloned().unwrap_or_default();
        let newest = numbers.keys().rev().take(limit);
        newest.filter_map(|number| self.migrations.get(number)).collect()
    }

    /// Up to `limit` migrations that have a receipt and satisfy the predicate `fit`, newest first.
    pub(crate) fn migrations_with_receipts(
        &self,
        limit: usize,
        fit: impl Fn(&Migration) -> bool,
    ) -> Vec<&Migration> {
        let numbers = self.migrations.tagged(By::Receipt, "");
        let newest = numbers
            .keys()
            .rev()
            .filter_map(|(_, number)| self.migrations.get(number));
        newest.filter(|migration| fit(migration)).take(limit).collect()
    }

    /// The VMs whose current or last run is on this host.
    pub fn vms_on(&self, host: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.vms.find(VmBy::Host, host)
    }

    /// The VMs on this host, and those that migrate to it or from it.
    pub(crate) fn vms_involving(&self, host: &str) -> Vec<&Vm> {
        let migrating: BTreeSet<&str> = self
            .migrations
            .find(By::Host, host)
            .map(|migration| &*migration.vm)
            .collect();
        let others = migrating
            .into_iter()
            .filter_map(|name| self.vm(name))
            .filter(|vm| host_of(vm) != host);
        let mut vms: Vec<&Vm> = self.vms_on(host).chain(others).collect();
        vms.sort_by_key(|vm| &spec_of(vm).name);
        vms
    }

    /// The VMs that have this volume, or get it back if their restore is cancelled.
    pub fn vms_with_volume(&self, volume: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.vms.find(VmBy::Volume, volume)
    }

    /// The VMs that have a NIC in this network, or get it back if their restore is cancelled.
    pub fn vms_in_network(&self, network: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.vms.find(VmBy::Network, network)
    }

    /// The VMs that have this image as their initrd or CD.
    pub fn vms_with_medium(&self, image: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        self.vms.find(VmBy::Medium, image)
    }

    /// The VMs that should run and have no run: pending, stopped or failed.
    pub fn waiting_vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmBy::Waiting, "")
    }

    /// The VMs that are starting, including restores.
    pub fn starting_vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmBy::Starting, "")
    }

    /// The VMs whose state is unknown.
    pub fn lost_vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmBy::Lost, "")
    }

    /// The VMs that have failed, were restarted repeatedly or stop for a restart, whose VMM does not answer, or that have a
    /// device with a reason.
    pub fn troubled_vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmBy::Troubled, "")
    }

    /// Number of VMs.
    pub fn vm_count(&self) -> usize {
        self.vms.len()
    }

    /// The VMs whose guests were asked to shut down.
    pub fn vms_shutting_down(&self) -> impl Iterator<Item = &Vm> {
        self.vms.find(VmBy::ShuttingDown, "")
    }

    /// Number of VMs that are starting on this host, without restores.
    pub fn boots_on(&self, host: &str) -> usize {
        self.vms.tagged(VmBy::BootsOn, host).len()
    }

    /// The hosts that have a drain, in any phase.
    pub fn hosts_with_drains(&self) -> impl Iterator<Item = &Host> {
        self.hosts.find(By::Task, "")
    }

    /// Number of hosts.
    pub fn host_count(&self) -> usize {
        self.hosts.len()
    }
}
