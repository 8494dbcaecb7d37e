//! The network between machines. It carries whole gRPC calls ([`calls`]) and streams of values ([`stream`]), and
//! delays each message by itself, so messages overtake each other.

mod calls;
mod scope;
pub mod stream;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

pub use self::calls::{Simulated, Witness, last_refusal, local, next_query, serve, witness_at};
use self::scope::Channel;
pub use self::scope::{KEEPER_PORT, LINKS, Scope, Topic, WITNESS_PORT, on_link};
use super::{MachineId, after, lock, random};

/// Interval at which TCP sends a lost message again, ms.
const RETRANSMIT_MS: (u64, u64) = (200, 600);

/// What a fault does to messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// None arrives.
    Cut,
    /// Calls do not arrive, answers do.
    CutCalls,
    /// Each takes up to this much longer.
    Delay(Duration),
    /// Each takes up to this much longer, and at least half of it.
    Stall(Duration),
    /// Each takes exactly this much longer.
    Hold(Duration),
    /// So many of 100 calls and answers end with a reset of their connection.
    Reset(u64),
}

/// A fault of the way from some machines to others. It lasts until it is dropped.
#[must_use]
pub struct Impairment(u64);

struct Rule {
    number: u64,
    from: Vec<MachineId>,
    to: Vec<MachineId>,
    scope: Scope,
    effect: Effect,
}

impl Rule {
    fn strikes(&self, from: MachineId, to: MachineId, channel: Channel, is_call: bool) -> bool {
        self.scope.covers(channel, is_call, from == to) && self.from.contains(&from) && self.to.contains(&to)
    }
}

struct Net {
    rules: Vec<Rule>,
    rules_made: u64,
    /// Delays that have ended while their messages are still on the way.
    fading: Vec<Rule>,
    /// Machines that are behind the switch port of another one.
    ports: BTreeMap<MachineId, MachineId>,
    latency_max_us: u64,
}

impl Net {
    /// The machine whose network faults strike `machine`.
    fn port_of(&self, machine: MachineId) -> MachineId {
        self.ports.get(&machine).copied().unwrap_or(machine)
    }
}

static NET: Mutex<Net> = Mutex::new(Net {
    rules: Vec::new(),
    rules_made: 0,
    fading: Vec::new(),
    ports: BTreeMap::new(),
    latency_max_us: 500,
});

/// Sets how long a message takes at most in a healthy network.
pub fn set_latency(most: Duration) {
    lock(&NET).latency_max_us = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
}

/// Lets the faults of the way to and from `owner` strike `machine`, too.
pub fn share_port(machine: MachineId, owner: MachineId) {
    lock(&NET).ports.insert(machine, owner);
}

/// Impairs messages from each of `from` to each of `to`, in this direction only.
pub fn impair(from: &[MachineId], to: &[MachineId], effect: Effect) -> Impairment {
    impair_only(Scope::All, from, to, effect)
}

/// The same for some of the messages.
pub fn impair_only(scope: Scope, from: &[MachineId], to: &[MachineId], effect: Effect) -> Impairment {
    let mut net = lock(&NET);
    net.rules_made += 1;
    let number = net.rules_made;
    net.rules.push(Rule {
        number,
        from: from.to_vec(),
        to: to.to_vec(),
        scope,
        effect,
    });
    Impairment(number)
}

impl Drop for Impairment {
    fn drop(&mut self) {
        let (mut net, number) = (lock(&NET), self.0);
        let ended = net.rules.extract_if(.., |rule| rule.number == number).next();
        if let Some(rule) = ended
            && let Effect::Delay(most) | Effect::Stall(most) | Effect::Hold(most) = rule.effect
        {
            net.fading.push(rule);
            after(most, move || {
                lock(&NET).fading.retain(|rule| rule.number != number)
            });
        }
    }
}

/// How well two machines can call each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quality {
    /// No call arrives, in either direction.
    Cut,
    /// Calls are slow, fail, or arrive in only one direction.
    Poor,
    /// Small delays, rare resets or the loss of one of two links, which a cluster must tolerate.
    Good,
    /// No fault.
    Perfect,
}

/// The quality of the connection between two machines, for all services but `Witness`.
pub fn quality(one: MachineId, other: MachineId) -> Quality {
    let [first, second] = LINKS.map(|link| {
        let way = |from, to| quality_of_way(from, to, Channel::on_link(link), true);
        match (way(one, other), way(other, one)) {
            (Quality::Cut, Quality::Cut) => Quality::Cut,
            (there, back) => there.min(back).max(Quality::Poor),
        }
    });
    // They differ only in a run with two links.
    if first == second {
        first
    } else {
        first.max(second).min(Quality::Good)
    }
}

/// Whether `caller` gets prompt answers from a witness on `callee` to its calls about `topic`, at one of `addrs`.
pub fn reaches(topic: Topic, caller: MachineId, callee: MachineId, addrs: &[String]) -> bool {
    addrs.iter().filter_map(|addr| addr.parse().ok()).any(|addr| {
        let way = |from, to, is_call| quality_of_way(from, to, Channel::to(addr, topic), is_call);
        way(caller, callee, true).min(way(callee, caller, false)) >= Quality::Good
    })
}

fn quality_of_way(from: MachineId, to: MachineId, channel: Channel, is_call: bool) -> Quality {
    let net = lock(&NET);
    let [from, to] = [from, to].map(|machine| net.port_of(machine));
    let applies = |rule: &&Rule| rule.strikes(from, to, channel, is_call);
    let qualities = net
        .rules
        .iter()
        .chain(&net.fading)
        .filter(applies)
        .map(|rule| match rule.effect {
            Effect::CutCalls if !is_call => Quality::Perfect,
            Effect::Cut | Effect::CutCalls => Quality::Cut,
            Effect::Delay(most) if most < Duration::from_millis(100) => Quality::Good,
            Effect::Reset(..=2) => Quality::Good,
            Effect::Delay(_) | Effect::Stall(_) | Effect::Hold(_) | Effect::Reset(_) => Quality::Poor,
        });
    qualities.min().unwrap_or(Quality::Perfect)
}

/// What happens to one attempt to send a message.
enum Fate {
    Arrives(Duration),
    Lost,
    Reset,
}

fn fate(from: MachineId, to: MachineId, channel: Channel, is_call: bool) -> Fate {
    let net = lock(&NET);
    let mut delay = Duration::from_micros(match from == to {
        true => random::between(20, 150),
        false => random::between(50, net.latency_max_us),
    });
    let [from, to] = [from, to].map(|machine| net.port_of(machine));
    let mut is_reset = false;
    for rule in net
        .rules
        .iter()
        .filter(|rule| rule.strikes(from, to, channel, is_call))
    {
        match rule.effect {
            Effect::Cut => return Fate::Lost,
            Effect::CutCalls if is_call => return Fate::Lost,
            Effect::CutCalls => {}
            Effect::Delay(most) => delay += random::part_of(most),
            Effect::Stall(most) => delay += most / 2 + random::part_of(most / 2),
            Effect::Hold(time) => delay += time,
            Effect::Reset(percent) => is_reset |= random::chance(percent),
        }
    }
    if is_reset {
        Fate::Reset
    } else {
        Fate::Arrives(delay)
    }
}

fn retransmit_interval() -> Duration {
    random::millis(RETRANSMIT_MS.0, RETRANSMIT_MS.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_port_stops_calls_to_its_machine_but_not_answers() {
        let (open, closed) = (MachineId(0), MachineId(1));
        let addrs = [format!("10.0.0.1:{WITNESS_PORT}")];
        let both_ways = || {
            let ways = [(open, closed), (closed, open)];
            ways.map(|(caller, callee)| reaches(Topic::Hear, caller, callee, &addrs))
        };
        for (effect, expected) in [(Effect::CutCalls, [false, true]), (Effect::Cut, [false, false])] {
            let fault = impair_only(Scope::WitnessPorts, &[open], &[closed], effect);
            assert_eq!(both_ways(), expected, "{effect:?}");
            drop(fault);
            assert_eq!(both_ways(), [true, true], "{effect:?}");
        }
    }
}
