//! The machines and failure domains on which the majorities of the controllers and of the witnesses depend.
//!
//! A failover needs both majorities. Highly available guests keep running with either of them.

use std::collections::BTreeSet;

use drover_proto::v1::{AvailabilityWarning, Member, WitnessHealth};
use drover_state::State;
use drover_witness::majority;

use super::machines::{MACHINES_MIN, Machines};
use super::{listed, name_of, warning};
use crate::host_facts::DOMAIN_KEYS;

pub(super) const FAILOVER_IMPOSSIBLE: &str = "failover_impossible";
pub(super) const FAILOVER_AT_RISK: &str = "failover_at_risk";

/// A controller or a witness.
#[derive(Clone, Copy)]
struct Voter<'a> {
    name: &'a str,
    machine: &'a str,
    works: bool,
}

/// Machines that can fail together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss<'a> {
    Machine(&'a str),
    /// The machines whose hosts have this label, such as `rack=a`.
    Domain(&'a str),
}

impl<'a> Loss<'a> {
    fn name(self) -> &'a str {
        let (Self::Machine(name) | Self::Domain(name)) = self;
        name
    }
}

pub(super) struct Quorums<'a> {
    state: &'a State,
    controllers: Vec<Voter<'a>>,
    /// The witnesses. One works if the leader can query it, directly or through a controller.
    witnesses_for_leader: Vec<Voter<'a>>,
    /// The witnesses. One works if most keepers can call it.
    witnesses_for_keepers: Vec<Voter<'a>>,
}

impl<'a> Quorums<'a> {
    pub(super) fn new(
        state: &'a State,
        machines: &Machines<'a>,
        members: &'a [Member],
        witnesses: &'a [WitnessHealth],
    ) -> Self {
        let controllers: Vec<Voter<'a>> = members
            .iter()
            .filter(|member| matches!(member.role.as_str(), "leader" | "follower" | "unreachable"))
            .map(|member| Voter {
                name: &member.name,
                machine: machines.of(&member.name, Some(&member.addr)),
                works: member.role != "unreachable",
            })
            .collect();
        let hosts = state.hosts().filter(|host| host.is_reachable()).count();
        let voters = |witness: &'a WitnessHealth| {
            let name = witness.name.as_str();
            let machine = machines.of(name, witness.addrs.first());
            let answers = witness.answers != Some(false);
            // A controller or agent that works restarts its witness, so a failed probe means a closed port.
            let is_relayed = controllers
                .iter()
                .filter(|controller| controller.works)
                .any(|controller| match witness.is_controller {
                    true => controller.name == name,
                    false => controller.machine == machine && state.host_is_reachable(name),
                });
            let is_called = answers && witness.hosts_unreached as usize * 2 <= hosts;
            let voter = |works| Voter { name, machine, works };
            (voter(answers || is_relayed), voter(is_called))
        };
        let (witnesses_for_leader, witnesses_for_keepers) = witnesses.iter().map(voters).unzip();
        Self {
            state,
            controllers,
            witnesses_for_leader,
            witnesses_for_keepers,
        }
    }

    /// The machines and failure domains whose loss would prevent a failover.
    pub(super) fn blocks_failover(&self) -> Vec<String> {
        let mut losses = self.critical_losses(&self.controllers);
        losses.extend(self.critical_losses(&self.witnesses_for_leader));
        losses.iter().map(|loss| loss.name().to_owned()).collect()
    }

    /// The machines and failure domains whose loss would pause the guests of other hosts.
    pub(super) fn pauses_guests(&self) -> Vec<String> {
        let mut losses = self.critical_losses(&self.controllers);
        losses.retain(|loss| !self.has_majority(&self.witnesses_for_keepers, Some(*loss)));
        losses.iter().map(|loss| loss.name().to_owned()).collect()
    }

    /// Whether the loss of one controller's machine would leave a majority of neither the controllers nor the witnesses.
    pub(super) fn has_vital_machine(&self) -> bool {
        let mut losses = self
            .controllers
            .iter()
            .map(|voter| Some(Loss::Machine(voter.machine)));
        losses.any(|loss| {
            !self.has_majority(&self.controllers, loss)
                && !self.has_majority(&self.witnesses_for_keepers, loss)
        })
    }

    /// The warning that failover is impossible, or would be after one more loss.
    pub(super) fn warning(&self) -> Option<AvailabilityWarning> {
        let (mut lost, mut at_risk) = (Vec::new(), Vec::new());
        let (mut critical, mut failed) = (BTreeSet::new(), BTreeSet::new());
        for (kind, voters) in [
            ("controllers", &self.controllers),
            ("witnesses", &self.witnesses_for_leader),
        ] {
            let losses = self.critical_losses(voters);
            if losses.is_empty() {
                continue;
            }
            if self.has_majority(voters, None) {
                at_risk.push(kind);
            } else {
                lost.push(kind);
            }
            critical.extend(losses);
            failed.extend(voters.iter().filter(|voter| !voter.works).map(|voter| voter.name));
        }
        if critical.is_empty() {
            return None;
        }
        let remedy = self.remedy(failed);
        if !lost.is_empty() {
            let message = format!(
                "no VM can fail over, because too few {} answer",
                lost.join(" and ")
            );
            return Some(warning(FAILOVER_IMPOSSIBLE, message, remedy));
        }
        let what = match (critical.first(), critical.last()) {
            (_, Some(Loss::Machine(_))) => "machines",
            (Some(Loss::Domain(_)), _) => "failure domains",
            _ => "machines and failure domains",
        };
        let message = format!(
            "one more failure would prevent failover: a majority of the {} depends on each of these {what}: {}",
            at_risk.join(" or of the "),
            listed(critical.into_iter().map(Loss::name))
        );
        Some(warning(FAILOVER_AT_RISK, message, remedy))
    }

    fn remedy(&self, failed: BTreeSet<&str>) -> String {
        if !failed.is_empty() {
            return format!("bring back or replace {}", listed(failed));
        }
        match self.critical_losses(&self.controllers).first() {
            Some(Loss::Machine(_)) => {
                format!("run controllers on at least {MACHINES_MIN} machines; see `ctl cluster join-token`")
            }
            Some(Loss::Domain(_)) => {
                "move controllers, so that each rack, room and zone has fewer than half of them".to_owned()
            }
            None => "move the witnesses to the controllers with `ctl cluster set --witnesses controllers`"
                .to_owned(),
        }
    }

    /// The losses that include one of `voters`, and leave a host but no majority. Machines come first.
    fn critical_losses(&self, voters: &[Voter<'a>]) -> BTreeSet<Loss<'a>> {
        let leaves_host = |loss| self.state.hosts().any(|host| !self.includes(loss, name_of(host)));
        voters
            .iter()
            .flat_map(|voter| losses_of(self.state, voter.machine))
            .filter(|loss| !self.has_majority(voters, Some(*loss)) && leaves_host(*loss))
            .collect()
    }

    fn has_majority(&self, voters: &[Voter<'a>], after: Option<Loss<'a>>) -> bool {
        let stays =
            |voter: &&Voter<'a>| voter.works && after.is_none_or(|loss| !self.includes(loss, voter.machine));
        voters.iter().filter(stays).count() >= majority(voters.len())
    }

    fn includes(&self, loss: Loss<'a>, machine: &'a str) -> bool {
        losses_of(self.state, machine).any(|own| own == loss)
    }
}

/// The losses that include a machine. A machine without a host has no labels, and so is in no failure domain.
fn losses_of<'a>(state: &'a State, machine: &'a str) -> impl Iterator<Item = Loss<'a>> {
    let labels = state.host(machine).into_iter().flat_map(|host| &host.labels);
    labels
        .filter(|label| {
            label
                .split_once('=')
                .is_some_and(|(key, _)| DOMAIN_KEYS.contains(&key))
        })
        .map(|label| Loss::Domain(label))
        .chain([Loss::Machine(machine)])
}
