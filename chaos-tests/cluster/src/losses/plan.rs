//! The faults and user requests of a round, drawn from a seed, so that each round can be repeated.

use std::fmt;
use std::time::Duration;

use crate::cluster::{CONTROLLERS, controller_name, host_name};
use crate::dice::Dice;

/// Hosts of the cluster.
pub const HOSTS: usize = 5;
/// VMs that run on them.
pub const VMS: usize = 6;

/// One thing that goes wrong, until the round heals it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// All processes of a host end at once.
    HostDies(usize),
    /// They are paused, and continue later.
    HostPauses(usize),
    /// The host can neither send nor receive.
    HostCutOff(usize),
    /// The host receives but cannot send.
    HostMute(usize),
    /// The host sends but receives nothing.
    HostDeaf(usize),
    /// The host's agent ends, and its keeper and VMMs continue.
    AgentDies(usize),
    /// The host's keeper ends. Its agent starts another, if it can.
    KeeperDies(usize),
    /// A controller and its witness process end.
    ControllerDies(usize),
    /// The leader is cut off.
    LeaderCutOff,
    /// No controller runs, but their witness processes continue.
    AllControllersDie,
}

/// What a user requests before the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserRequest {
    /// Migrate a VM to a host.
    Migrate(usize, usize),
    /// Stop a VM and start it again at once.
    Restart(usize),
    /// Drain a host.
    Drain(usize),
}

/// A round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The seed that it is drawn from, with its number.
    pub seed: u64,
    /// See `seed`.
    pub number: u64,
    /// What goes wrong, in this order.
    pub faults: Vec<Fault>,
    /// What users request before the faults.
    pub requests: Vec<UserRequest>,
    /// How long the faults last: shorter than a lease, or longer.
    pub lasts: Duration,
}

impl Round {
    /// The round of that number.
    pub fn draw(seed: u64, number: u64) -> Self {
        let mut dice = Dice(seed.wrapping_mul(0x2545_f491_4f6c_dd1d).wrapping_add(number));
        dice.next();
        let draw = |dice: &mut Dice, bound: usize| {
            let bound = u64::try_from(bound).expect("a handful");
            usize::try_from(dice.below(bound)).expect("a handful")
        };
        let first = draw(&mut dice, HOSTS);
        // Two hosts at most, and never one twice: those that are left have the room.
        let second = (first + 1 + draw(&mut dice, HOSTS - 1)) % HOSTS;
        let of_host = |dice: &mut Dice, host| match dice.below(8) {
            0..=2 => Fault::HostDies(host),
            3 => Fault::HostPauses(host),
            4 => Fault::HostCutOff(host),
            5 => Fault::HostMute(host),
            6 => Fault::HostDeaf(host),
            _ => Fault::AgentDies(host),
        };
        let mut faults = vec![of_host(&mut dice, first)];
        if dice.below(2) == 0 {
            faults.push(of_host(&mut dice, second));
        }
        match dice.below(6) {
            0 | 1 => faults.push(Fault::ControllerDies(draw(&mut dice, CONTROLLERS))),
            2 => faults.push(Fault::LeaderCutOff),
            3 => faults.push(Fault::AllControllersDie),
            _ => {}
        }
        let mut requests = Vec::new();
        if dice.below(2) == 0 {
            requests.push(UserRequest::Migrate(draw(&mut dice, VMS), draw(&mut dice, HOSTS)));
        }
        if dice.below(4) == 0 {
            requests.push(UserRequest::Restart(draw(&mut dice, VMS)));
        }
        let lasts = match dice.below(3) {
            0 => Duration::from_millis(200 + dice.below(2_000)),
            _ => Duration::from_millis(4_000 + dice.below(4_000)),
        };
        if dice.below(3) == 0 {
            requests.push(UserRequest::Drain(draw(&mut dice, HOSTS)));
        }
        if dice.below(4) == 0 {
            faults.push(Fault::KeeperDies(draw(&mut dice, HOSTS)));
        }
        Self {
            seed,
            number,
            faults,
            requests,
            lasts,
        }
    }
}

impl Fault {
    /// The kind of fault without its host or controller, for counting.
    pub fn kind(self) -> &'static str {
        match self {
            Self::HostDies(_) => "a host dies",
            Self::HostPauses(_) => "a host is paused and goes on",
            Self::HostCutOff(_) => "a host is cut off",
            Self::HostMute(_) => "a host hears and is not heard",
            Self::HostDeaf(_) => "a host is heard and does not hear",
            Self::AgentDies(_) => "an agent dies",
            Self::KeeperDies(_) => "a keeper dies",
            Self::ControllerDies(_) => "a controller dies",
            Self::LeaderCutOff => "the leader is cut off",
            Self::AllControllersDie => "all controllers die",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::HostDies(host)
            | Self::HostPauses(host)
            | Self::HostCutOff(host)
            | Self::HostMute(host)
            | Self::HostDeaf(host)
            | Self::AgentDies(host)
            | Self::KeeperDies(host) => write!(f, "{} ({})", self.kind(), host_name(host)),
            Self::ControllerDies(index) => write!(f, "{} ({})", self.kind(), controller_name(index)),
            Self::LeaderCutOff | Self::AllControllersDie => f.write_str(self.kind()),
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> = self.faults.iter().map(ToString::to_string).collect();
        write!(f, "{}, for {} ms", faults.join("; "), self.lasts.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rounds_are_the_same_whenever_they_are_drawn_and_all_kinds_come() {
        let rounds: Vec<Round> = (1..=200).map(|number| Round::draw(3, number)).collect();
        assert_eq!(rounds[41], Round::draw(3, 42));
        let kinds: BTreeSet<&str> = rounds
            .iter()
            .flat_map(|round| round.faults.iter().map(|fault| fault.kind()))
            .collect();
        assert_eq!(kinds.len(), 10, "{kinds:?}");
        for round in &rounds {
            let distinct: BTreeSet<&Fault> = round.faults.iter().collect();
            assert!(
                distinct.len() == round.faults.len() && round.faults.len() < 5,
                "{round}"
            );
        }
    }
}
