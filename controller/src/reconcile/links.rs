//! Decides which machines have lost a link, from what hosts and controllers report about their paths to the controllers.
//!
//! A path has two ends, and either can be at fault:
//!
//! 1. A controller has lost a link if that link fails on all of its paths.
//! 2. Any other failed path counts against the machine that reports it.
//!
//! So the loss of a whole network is reported for the controllers, and not for each of a thousand hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{LinkReport, LostLink, NoteControllerLink, NoteHostLink};
use drover_state::State;
use drover_state::levels::SECOND_LINKS;

use super::{Clock, Reconciler, starts};
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;

/// How long a link state must be stable before it is recorded. Machines detect a change several seconds apart, and a
/// link that flaps must not fill the log.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Machine {
    Host(String),
    Controller(String),
}

/// The two links from a machine to a controller on another machine.
struct Path {
    from: Machine,
    to: Machine,
    lost: LostLink,
}

pub(super) struct Links {
    consensus: Consensus,
    memory: Arc<LeaderMemory>,
    /// Link states that are not recorded yet, and when each was first observed.
    unsettled: BTreeMap<Machine, (LostLink, Instant)>,
}

impl Links {
    pub(super) fn new(consensus: Consensus, memory: Arc<LeaderMemory>) -> Self {
        Self {
            consensus,
            memory,
            unsettled: BTreeMap::new(),
        }
    }

    /// The link reports of all responsive machines.
    fn reports(&self, state: &State, now: Clock) -> BTreeMap<Machine, LinkReport> {
        let mut reports = BTreeMap::new();
        let mut of_hosts = self.memory.host_links.all(state);
        let is_responsive = starts::is_responsive(&self.memory, state, now);
        for host in state.hosts() {
            let Some(spec) = &host.spec else { continue };
            let report = of_hosts.remove(&spec.name);
            if (report.is_some() || host.lost_link() != LostLink::Unspecified) && is_responsive(&spec.name) {
                reports.insert(Machine::Host(spec.name.clone()), report.unwrap_or_default());
            }
        }
        let peers = self.consensus.peers();
        for name in state.controllers_with_lost_link() {
            // An empty report clears the lost-link record of a removed controller.
            if peers.iter().all(|peer| peer.name != *name) {
                reports.insert(Machine::Controller(name.clone()), LinkReport::default());
            }
        }
        for peer in peers
            .into_iter()
            .filter(|peer| self.consensus.answers(&peer.name))
        {
            let report = self
                .consensus
                .link_report(&peer.addr)
                .unwrap_or_else(|| LinkReport {
                    second_ip: self.consensus.second_ip_of(&peer.addr).unwrap_or_default(),
                    ..LinkReport::default()
                });
            reports.insert(Machine::Controller(peer.name), report);
        }
        reports
    }

    fn paths(&self, reports: &BTreeMap<Machine, LinkReport>) -> Vec<Path> {
        let mut paths = Vec::new();
        for peer in self.consensus.peers() {
            let to = Machine::Controller(peer.name);
            let Some(target) = reports.get(&to) else { continue };
            // Skip reports from the target's own machine, because local calls use no network link.
            for (from, report) in reports
                .iter()
                .filter(|(_, report)| report.second_ip != target.second_ip)
            {
                let links = report.controllers.iter().find(|links| links.addr == peer.addr);
                paths.extend(links.map(|links| Path {
                    from: from.clone(),
                    to: to.clone(),
                    lost: links.lost(),
                }));
            }
        }
        paths
    }
}

impl Reconciler for Links {
    const NAME: &'static str = "links";
    const PERIOD: Duration = Duration::from_secs(1);
    const IN_RECOVERY: bool = true;

    fn begin(&mut self, _term: u64) {
        self.unsettled.clear();
    }

    fn plan(&mut self, state: &State, now: Clock) -> Vec<Kind> {
        if state.feature_level() < SECOND_LINKS {
            return Vec::new();
        }
        let recorded = |machine: &Machine| match machine {
            Machine::Host(name) => state.host(name).map(|host| host.lost_link()).unwrap_or_default(),
            Machine::Controller(name) => state.lost_link_of_controller(name),
        };
        let reports = self.reports(state, now);
        let verdicts = attribute(reports.keys(), &self.paths(&reports), recorded);
        let (earlier, mut commands) = (std::mem::take(&mut self.unsettled), Vec::new());
        for (machine, lost) in verdicts {
            if lost == recorded(&machine) {
                continue;
            }
            let same = earlier.get(&machine).filter(|(verdict, _)| *verdict == lost);
            let since = same.map_or(now.instant, |(_, since)| *since);
            if now.instant.saturating_duration_since(since) >= SETTLE_TIME {
                commands.push(note(machine.clone(), lost));
            }
            self.unsettled.insert(machine, (lost, since));
        }
        commands
    }
}

fn note(machine: Machine, lost: LostLink) -> Kind {
    let lost = i32::from(lost);
    match machine {
        Machine::Host(host) => Kind::NoteHostLink(NoteHostLink { host, lost }),
        Machine::Controller(name) => Kind::NoteControllerLink(NoteControllerLink { name, lost }),
    }
}

/// The link that each of `machines` has lost.
fn attribute<'a>(
    machines: impl Iterator<Item = &'a Machine>,
    paths: &[Path],
    recorded: impl Fn(&Machine) -> LostLink,
) -> BTreeMap<Machine, LostLink> {
    let mut seen: BTreeMap<&Machine, BTreeSet<LostLink>> = BTreeMap::new();
    for path in paths {
        seen.entry(&path.from).or_default().insert(path.lost);
        seen.entry(&path.to).or_default().insert(path.lost);
    }
    let on_all_paths = |machine: &Machine| match seen.get(machine) {
        Some(all) if all.len() == 1 => all.first().copied().unwrap_or_default(),
        _ => LostLink::Unspecified,
    };
    let mut verdicts = BTreeMap::new();
    for machine in machines {
        let lost = on_all_paths(machine);
        // Keep a host's recorded link loss, because recovery cannot be observed while the controllers also lack that link.
        let counts = matches!(machine, Machine::Controller(_)) || lost == recorded(machine);
        verdicts.insert(machine.clone(), if counts { lost } else { LostLink::Unspecified });
    }
    for path in paths {
        if path.lost != LostLink::Unspecified && on_all_paths(&path.to) != path.lost {
            verdicts.insert(path.from.clone(), path.lost);
        }
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of the controllers c1 to c3 and the hosts h1 and h2 have lost their first link, if it fails on the paths that
    /// `fails` selects. `recorded` names a machine whose loss is already recorded.
    fn blamed(fails: impl Fn(&str, &str) -> bool, recorded: &str) -> Vec<&'static str> {
        let names = ["c1", "c2", "c3", "h1", "h2"];
        let machine = |name: &str| match name.starts_with('c') {
            true => Machine::Controller(name.to_owned()),
            false => Machine::Host(name.to_owned()),
        };
        let first_if = |is_lost: bool| {
            if is_lost {
                LostLink::First
            } else {
                LostLink::Unspecified
            }
        };
        let mut paths = Vec::new();
        for from in names {
            for to in ["c1", "c2", "c3"].into_iter().filter(|to| *to != from) {
                paths.push(Path {
                    from: machine(from),
                    to: machine(to),
                    lost: first_if(fails(from, to)),
                });
            }
        }
        let machines = names.map(machine);
        let verdicts = attribute(machines.iter(), &paths, |one| first_if(*one == machine(recorded)));
        let has_lost = |name: &&str| verdicts[&machine(name)] == LostLink::First;
        names.into_iter().filter(has_lost).collect()
    }

    #[test]
    fn link_loss_is_attributed_to_the_machine_whose_paths_all_fail() {
        for name in ["c2", "h1"] {
            assert_eq!(blamed(|from, to| from == name || to == name, ""), [name]);
        }
        assert!(blamed(|_, _| false, "h1").is_empty());
    }

    #[test]
    fn network_wide_loss_is_attributed_only_to_controllers() {
        assert_eq!(blamed(|_, _| true, ""), ["c1", "c2", "c3"]);
        assert_eq!(blamed(|_, _| true, "h2"), ["c1", "c2", "c3", "h2"]);
    }

    #[test]
    fn a_single_failed_path_is_attributed_to_its_reporter() {
        assert_eq!(blamed(|from, to| (from, to) == ("h2", "c1"), ""), ["h2"]);
    }
}
