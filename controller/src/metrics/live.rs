//! Gauges of the current state, computed at each scrape, so that no series outlives its object.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::{Availability, HostCapacity, Migration, Progress, StreamProgress};
use drover_state::{State, Usage};
use drover_views::{HostState, MigrationPhase, VmState};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::gauges::{Figure, gauges, label_value};
use super::{hosts, load, pools};
use crate::consensus::Consensus;
use crate::leader::availability::{NO_WITNESSES, availability};
use crate::leader::memory::LeaderMemory;
use crate::problems::pools::PoolSpace;
use crate::status::vms::{is_unresponsive, troubled_disks};

/// Maximum number of active migrations, oldest first, with their own series (up to 75 each). Phase counts cover all.
const MIGRATIONS_MAX: usize = 256;

type Labels = Vec<(&'static str, String)>;

const FIGURES: [Figure<Progress>; 8] = [
    ("migration_round", "Round over the dirty pages", |p| {
        Some(p.round.into())
    }),
    ("migration_sent_bytes", "Bytes on the wire so far", |p| {
        Some(p.bytes_sent as f64)
    }),
    ("migration_memory_bytes", "Guest memory", |p| {
        Some(p.bytes_total as f64)
    }),
    (
        "migration_remaining_bytes",
        "Guest memory known to be dirty or unsent",
        |p| Some(p.bytes_remaining as f64),
    ),
    (
        "migration_dirty_bytes_per_second",
        "How fast the guest makes pages dirty",
        |p| Some(p.dirty_bytes_per_s as f64),
    ),
    (
        "migration_bandwidth_bytes_per_second",
        "Bandwidth between the hosts; absent until it was measured",
        |p| Some(p.bandwidth_bytes_per_s as f64).filter(|&rate| rate > 0.0),
    ),
    (
        "migration_throttle_ratio",
        "Share of its time by which each vCPU is throttled, 0 to 1",
        |p| Some(f64::from(p.throttle_percent) / 100.0),
    ),
    (
        "migration_eta_seconds",
        "Expected until all pages are sent; absent while the migration does not converge",
        |p| Some(seconds(p.eta_ms)).filter(|&eta| eta > 0.0),
    ),
];

const STREAM_FIGURES: [Figure<StreamProgress>; 4] = [
    ("migration_stream_sent_bytes", "Bytes on one stream so far", |s| {
        Some(s.bytes as f64)
    }),
    (
        "migration_stream_bytes_per_second",
        "What one stream carries",
        |s| Some(s.bytes_per_s as f64),
    ),
    (
        "migration_stream_queued_pages",
        "Pages that one stream has taken on and not written",
        |s| Some(s.pages_queued as f64),
    ),
    (
        "migration_stream_stalled_seconds",
        "For how long nothing went out on one stream that has something to write",
        |s| Some(seconds(s.stalled_ms)),
    ),
];

pub(super) struct LiveGauges {
    pub(super) consensus: Consensus,
    pub(super) memory: Arc<LeaderMemory>,
}

impl fmt::Debug for LiveGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveGauges").finish_non_exhaustive()
    }
}

impl Collector for LiveGauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let term = *self.consensus.leadership().borrow();
        let leads = term.is_some();
        let status = self.consensus.status();
        let (skews_ms, offset_ms) = self
            .consensus
            .read(|state| (self.consensus.clock_skews_ms(state), state.clock_offset_ms()));
        let skew_ms = skews_ms.get(&self.consensus.me().id).copied().unwrap_or(0);
        let of_itself = [
            (
                "controller_clock_skew_seconds",
                "How far this controller's clock is ahead of the cluster's time",
                skew_ms as f64 / 1e3,
            ),
            (
                "clock_corrections_seconds",
                "Sum of all corrections of the cluster's time",
                offset_ms as f64 / 1e3,
            ),
            (
                "controller_leader",
                "1 on the controller that leads",
                f64::from(u8::from(leads)),
            ),
            ("raft_term", "Raft's term", status.term as f64),
            (
                "raft_applied_index",
                "The log is applied up to here",
                status.applied as f64,
            ),
        ];
        for (name, help, value) in of_itself {
            let mut gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            gauge.encode_gauge(&value)?;
        }
        if !leads {
            return Ok(());
        }
        let members = status.members.iter().map(|member| {
            (
                vec![("role", "controller".to_owned()), ("name", member.name.clone())],
                member.certificate_until_s,
            )
        });
        let authority = self.consensus.certificates().ca_s;
        let authority = (
            vec![("role", "ca".to_owned()), ("name", "ca".to_owned())],
            authority,
        );
        let view = self
            .consensus
            .read(|state| LeaderView::of(state, &self.memory, term));
        let certificates = members
            .chain([authority])
            .chain(view.certificates.iter().cloned());
        let known = certificates.filter(|(_, until_s)| *until_s > 0);
        gauges(
            &mut encoder,
            "certificate_valid_until_seconds",
            "When a certificate ends, Unix time",
            known.map(|(labels, until_s)| (labels, until_s as f64)),
        )?;
        self.consensus.read(|state| {
            let hosts = self.memory.loads.current_of_hosts(state, Instant::now());
            load::encode(&mut encoder, "host", &hosts)?;
            let tables = self.memory.loads.connection_tables(state, Instant::now());
            load::encode_connection_tables(&mut encoder, &tables)
        })?;
        let found = self
            .consensus
            .read(|state| availability(state, &status.members, Some(&*self.memory)));
        encode_witnesses(&mut encoder, &found)?;
        view.encode(&mut encoder)
    }
}

fn encode_witnesses(encoder: &mut DescriptorEncoder<'_>, found: &Availability) -> fmt::Result {
    let answering = found
        .witnesses
        .iter()
        .filter(|witness| witness.answers != Some(false));
    let are_expected =
        !found.witnesses.is_empty() || found.warnings.iter().any(|warning| warning.code == NO_WITNESSES);
    let figures = [
        (
            "witnesses",
            "Witnesses that the cluster has chosen",
            found.witnesses.len() as f64,
        ),
        (
            "witnesses_answering",
            "Witnesses whose latest probe has not failed",
            answering.count() as f64,
        ),
        (
            "witnesses_expected",
            "Whether the cluster should have witnesses",
            f64::from(u8::from(are_expected)),
        ),
        (
            "hosts_without_witnesses",
            "Hosts that are up, and whose leases depend on the controllers",
            f64::from(found.hosts_up - found.hosts_with_witnesses),
        ),
    ];
    for (name, help, value) in figures {
        gauges(encoder, name, help, [(Labels::new(), value)])?;
    }
    Ok(())
}

/// The metric values that only the leader reports.
#[derive(Default)]
struct LeaderView {
    vms: BTreeMap<VmState, u64>,
    hosts: BTreeMap<HostState, u64>,
    /// State and versions of each host.
    host_infos: Vec<Labels>,
    loads: Vec<(String, HostCapacity, Usage)>,
    pools: BTreeMap<String, PoolSpace>,
    troubled_disks: u64,
    unusable_bmcs: u64,
    /// Name of each host whose BMC may control another machine.
    bmc_mismatches: Vec<Labels>,
    /// Host name and error code for each host that reports a data folder problem.
    host_problems: Vec<Labels>,
    unresponsive_vms: u64,
    is_shut_down: bool,
    host_outages: u64,
    /// Role, name and link of each machine that has lost a link.
    lost_links: Vec<Labels>,
    /// When the agents' certificates expire, Unix seconds.
    certificates: Vec<(Labels, u64)>,
    phases: BTreeMap<MigrationPhase, u64>,
    migrations: Vec<Migration>,
}

impl LeaderView {
    fn of(state: &State, memory: &LeaderMemory, term: Option<u64>) -> Self {
        let mut view = Self::default();
        for vm in state.vms() {
            let vm_state = memory.freezes.state_of(term, vm);
            *view.vms.entry(vm_state.into()).or_default() += 1;
            view.troubled_disks += troubled_disks(vm).count() as u64;
            view.unresponsive_vms += u64::from(is_unresponsive(vm));
        }
        view.is_shut_down = state.shutdown().is_some();
        for name in state.controllers_with_lost_link() {
            view.add_lost_link("controller", name, state.lost_link_of_controller(name));
        }
        for (host, used) in state.hosts_with_usage() {
            *view.hosts.entry(HostState::of(host)).or_default() += 1;
            view.host_outages += u64::from(host.outage.is_some());
            view.unusable_bmcs += u64::from(host.bmc.as_ref().is_some_and(|bmc| bmc.check_problem.is_some()));
            if let Some(spec) = &host.spec {
                let labels = vec![("role", "host".to_owned()), ("name", spec.name.clone())];
                view.certificates.push((labels, spec.certificate_until_s));
                view.add_lost_link("host", &spec.name, host.lost_link());
                if host
                    .bmc
                    .iter()
                    .any(|bmc| drover_state::check_bmc_identity(bmc).is_err())
                {
                    view.bmc_mismatches.push(vec![("host", spec.name.clone())]);
                }
                if let Some(problem) = &host.problem {
                    let code = label_value(&problem.code);
                    view.host_problems
                        .push(vec![("host", spec.name.clone()), ("code", code)]);
                }
                let vmm_version = spec.vmm.as_ref().map(|vmm| label_value(&vmm.version));
                view.host_infos.push(vec![
                    ("host", spec.name.clone()),
                    ("state", HostState::of(host).to_string()),
                    ("version", label_value(&spec.version)),
                    ("vmm_version", vmm_version.unwrap_or_default()),
                ]);
                view.loads.push((spec.name.clone(), host.guest_capacity(), used));
                for pool in memory.leases.pools(&spec.name) {
                    let space = view.pools.entry(pool.name.clone()).or_default();
                    space.add(&pool);
                }
            }
        }
        for migration in state
            .migrations()
            .filter(|migration| !drover_state::is_ended(migration))
        {
            let phase = memory.progress.phase(migration);
            *view.phases.entry(phase.into()).or_default() += 1;
            if view.migrations.len() < MIGRATIONS_MAX {
                view.migrations.push(memory.progress.merge(migration.clone()));
            }
        }
        view
    }

    fn add_lost_link(&mut self, role: &str, name: &str, lost: drover_proto::v1::LostLink) {
        if let Some(link) = drover_views::lost_link_name(lost) {
            let labels = vec![
                ("role", role.to_owned()),
                ("name", name.to_owned()),
                ("link", link),
            ];
            self.lost_links.push(labels);
        }
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let vms = counted("state", &self.vms);
        gauges(encoder, "vms", "VMs by state", vms)?;
        let hosts = counted("state", &self.hosts);
        gauges(encoder, "hosts", "Hosts by state", hosts)?;
        self.encode_hosts(encoder)?;
        gauges(
            encoder,
            "troubled_disks",
            "Disks that a guest waits for, or may have lost what it wrote to",
            [(Labels::new(), self.troubled_disks as f64)],
        )?;
        gauges(
            encoder,
            "unusable_bmcs",
            "BMCs that have failed their regular check",
            [(Labels::new(), self.unusable_bmcs as f64)],
        )?;
        gauges(
            encoder,
            "bmc_mismatch",
            "1 for each host whose BMC may control another machine",
            self.bmc_mismatches.iter().map(|labels| (labels.clone(), 1.0)),
        )?;
        gauges(
            encoder,
            "host_outages",
            "Hosts that have lost a pool or a guest uplink",
            [(Labels::new(), self.host_outages as f64)],
        )?;
        gauges(
            encoder,
            "link_lost",
            "1 for each host or controller that has lost one of its two links",
            self.lost_links.iter().map(|labels| (labels.clone(), 1.0)),
        )?;
        gauges(
            encoder,
            "host_problem",
            "1 for each host whose data folder is slow or unusable",
            self.host_problems.iter().map(|labels| (labels.clone(), 1.0)),
        )?;
        gauges(
            encoder,
            "unresponsive_vms",
            "VMs whose VMM does not answer its agent",
            [(Labels::new(), self.unresponsive_vms as f64)],
        )?;
        gauges(
            encoder,
            "cluster_shutdown",
            "1 from a cluster shutdown until its VMs may start again",
            [(Labels::new(), f64::from(self.is_shut_down))],
        )?;
        for (name, help, read) in pools::FIGURES {
            let pools = self.pools.iter().filter_map(|(pool, space)| {
                let value = read(space)?;
                Some((vec![("pool", pool.clone())], value as f64))
            });
            gauges(encoder, name, help, pools)?;
        }
        gauges(
            encoder,
            "migrations_under_way",
            "Migrations that have not ended, by phase",
            counted("phase", &self.phases),
        )?;
        let info = self.migrations.iter().map(|migration| {
            let mut labels = labels(migration);
            labels.push(("source", migration.from.clone()));
            labels.push(("target", migration.to.clone()));
            labels.push(("phase", MigrationPhase::from(migration.phase()).to_string()));
            (labels, 1.0)
        });
        gauges(encoder, "migration_info", "A running migration; always 1", info)?;
        for (name, help, read) in FIGURES {
            let values = self.migrations.iter().filter_map(|migration| {
                let value = read(migration.progress.as_ref()?)?;
                Some((labels(migration), value))
            });
            gauges(encoder, name, help, values)?;
        }
        for (name, help, read) in STREAM_FIGURES {
            let values = self.migrations.iter().flat_map(|migration| {
                let streams = migration.progress.iter().flat_map(|progress| &progress.by_stream);
                streams.filter_map(move |stream| {
                    let mut labels = labels(migration);
                    labels.push(("stream", stream.number.to_string()));
                    Some((labels, read(stream)?))
                })
            });
            gauges(encoder, name, help, values)?;
        }
        Ok(())
    }

    fn encode_hosts(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let infos = self.host_infos.iter().map(|labels| (labels.clone(), 1.0));
        gauges(
            encoder,
            "host_info",
            "A host with its state and versions; always 1",
            infos,
        )?;
        for (name, help, read) in hosts::FIGURES {
            let values = self
                .loads
                .iter()
                .map(|(host, capacity, used)| (vec![("host", host.clone())], read(capacity, used) as f64));
            gauges(encoder, name, help, values)?;
        }
        Ok(())
    }
}

fn labels(migration: &Migration) -> Labels {
    vec![("vm", migration.vm.clone()), ("migration", migration.id.clone())]
}

fn counted<K: fmt::Display>(
    label: &'static str,
    counts: &BTreeMap<K, u64>,
) -> impl Iterator<Item = (Labels, f64)> {
    counts
        .iter()
        .map(move |(key, &count)| (vec![(label, key.to_string())], count as f64))
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::WitnessHealth;
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;

    use super::*;

    #[derive(Debug)]
    struct Witnesses(Availability);

    impl Collector for Witnesses {
        fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
            encode_witnesses(&mut encoder, &self.0)
        }
    }

    #[test]
    fn a_witness_counts_as_answering_until_a_probe_fails() {
        let witness = |answers| WitnessHealth {
            answers,
            ..WitnessHealth::default()
        };
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Witnesses(Availability {
            witnesses: [Some(true), None, Some(false)].map(witness).to_vec(),
            hosts_up: 5,
            hosts_with_witnesses: 4,
            ..Availability::default()
        })));
        let mut scraped = String::new();
        text::encode(&mut scraped, &registry).unwrap();
        let scraped = scraped.replace("{}", "");
        let series: Vec<&str> = scraped.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            series,
            [
                "witnesses 3.0",
                "witnesses_answering 2.0",
                "witnesses_expected 1.0",
                "hosts_without_witnesses 1.0"
            ]
        );
    }
}
