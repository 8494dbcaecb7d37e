//! A test cluster at the newest feature level that applies the start queue's plans.

use std::collections::BTreeMap;

use drover_proto::v1::{FailOverVm, RaiseFeatureLevel, RestartPolicy, VmPriority};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::start_queue::{self, Situation};

use super::*;

impl Cluster {
    /// A cluster of host1, host2 and so on. `sizes` gives each host's memory in MiB.
    pub fn with_hosts(sizes: &[u64]) -> Self {
        let mut c = Self {
            state: State::default(),
            now_ms: 1_000,
        };
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FEATURE_LEVEL,
        }));
        for (at, &memory_mib) in sizes.iter().enumerate() {
            c.ok(Kind::RegisterHost(HostSpec {
                capacity: Some(HostCapacity { cpus: 16, memory_mib }),
                installation: "installation".into(),
                ..host_spec(&format!("host{}", at + 1))
            }));
        }
        c
    }

    /// Creates a highly available VM, and runs it on the host.
    pub fn run_new(&mut self, name: &str, host: &str, memory_mib: u64, priority: VmPriority) {
        let spec = Some(VmSpec {
            memory_mib,
            priority: priority.into(),
            restart: RestartPolicy::OnFailure.into(),
            ..vm_spec(name)
        });
        self.ok(Kind::CreateVm(CreateVm { spec, start: true }));
        self.run(name, host);
    }

    /// Switches high availability off, and sets autostart.
    pub fn never_restart(&mut self, name: &str, autostart: bool) {
        self.ok(update(name, |vm| {
            vm.set_restart(RestartPolicy::Never);
            vm.autostart = Some(autostart);
        }));
    }

    pub fn reboot_host(&mut self, host: &str) {
        self.ok(host_down(host));
        self.ok(host_up(host, &format!("boot-at-{}", self.now_ms)));
    }

    /// Reports `state` for the VM's current run, as its agent would.
    pub fn report_run(&mut self, name: &str, state: VmState) {
        self.ok(report(
            drover_state::host_of(self.vm(name)),
            name,
            self.epoch(name),
            state,
        ));
    }

    /// Applies one plan while the hosts in `silent` send no heartbeats. Returns "vm@host" for each start, and then
    /// "vm:code" for each VM that waits.
    pub fn serve_queue(&mut self, silent: &[&str]) -> Vec<String> {
        let state = self.state.clone();
        let situation = Situation {
            now_ms: self.now_ms,
            is_responsive: &|host| state.host_is_up(host) && !silent.contains(&host),
            problems: &BTreeMap::new(),
            starts_max: 256,
        };
        let plan = start_queue::plan(&state, &situation);
        let name = |vm: &Vm| vm.spec.clone().unwrap().name;
        let mut lines = Vec::new();
        for (vm, host) in plan.starts {
            lines.push(format!("{}@{host}", name(vm)));
            let expected_epoch = drover_state::epoch_of(vm);
            self.ok(match vm.state() {
                VmState::Unknown => Kind::FailOverVm(FailOverVm {
                    vm: name(vm),
                    expected_epoch,
                    host,
                    reason: None,
                }),
                _ => place(&name(vm), &host, expected_epoch),
            });
        }
        lines.extend(
            plan.waiting
                .iter()
                .map(|(vm, why)| format!("{}:{}", name(vm), why.code.as_str())),
        );
        lines
    }
}
