//! How many jobs of each load the machine carries at a time.

use super::job::Load;

/// The units of load that one processor carries.
const UNITS_PER_PROCESSOR: usize = 6;
/// Clusters are busy while they start, however little they do later.
const CLUSTERS_PER_PROCESSOR: usize = 2;

/// The part of the machine that a running job holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    load: Load,
    lock: Option<&'static str>,
}

/// The machine's processors and their running jobs.
#[derive(Clone)]
pub struct Machine {
    processors: usize,
    running: Vec<Claim>,
}

impl Machine {
    pub fn new(processors: usize) -> Self {
        Self {
            processors,
            running: Vec::new(),
        }
    }

    fn units(&self, load: Load) -> usize {
        match load {
            Load::Waiting => 2,
            Load::Background | Load::Light => 3,
            Load::Cluster => 4,
            Load::Guest | Load::Processor => UNITS_PER_PROCESSOR,
            Load::Alone => UNITS_PER_PROCESSOR * self.processors,
        }
    }

    /// Whether a job would wait for minutes: for its lock, or for an emulated host to leave it the whole machine.
    pub fn is_blocked(&self, load: Load, lock: Option<&str>) -> bool {
        self.running.iter().any(|claim| {
            (lock.is_some() && claim.lock == lock) || (load == Load::Alone && claim.load == Load::Processor)
        })
    }

    fn has_room(&self, load: Load) -> bool {
        let is_cluster = |load| matches!(load, Load::Waiting | Load::Cluster);
        let clusters = self.running.iter().filter(|claim| is_cluster(claim.load));
        if is_cluster(load) && clusters.count() >= CLUSTERS_PER_PROCESSOR * self.processors {
            return false;
        }
        // One waiting test fits beside emulators on all processors.
        if load == Load::Waiting && self.running.iter().all(|claim| claim.load == Load::Processor) {
            return true;
        }
        // Unit tests leave a third of the processors' time unused. A background job takes that, and does not delay them.
        let counts = |other: Load| {
            !matches!(
                (load, other),
                (Load::Alone | Load::Light, Load::Background) | (Load::Background, Load::Light)
            )
        };
        let others = self.running.iter().filter(|claim| counts(claim.load));
        let used: usize = others.map(|claim| self.units(claim.load)).sum();
        used + self.units(load) <= self.units(Load::Alone)
    }

    /// Claims room for a job; `None` if there is none now.
    pub fn claim(&mut self, load: Load, lock: Option<&'static str>) -> Option<Claim> {
        if !self.has_room(load) {
            return None;
        }
        let claim = Claim { load, lock };
        self.running.push(claim);
        Some(claim)
    }

    pub fn release(&mut self, claim: Claim) {
        let index = self.running.iter().position(|other| *other == claim);
        self.running.swap_remove(index.expect("only a running job ends"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_processors() -> Machine {
        Machine::new(2)
    }

    #[test]
    fn two_processors_carry_more_clusters_if_these_mostly_wait() {
        for (emulators, load, count) in [
            (0, Load::Cluster, 3),
            (0, Load::Waiting, 4),
            (1, Load::Cluster, 1),
            (1, Load::Waiting, 3),
        ] {
            let mut machine = two_processors();
            for _ in 0..emulators {
                machine.claim(Load::Processor, None).unwrap();
            }
            assert_eq!(std::iter::from_fn(|| machine.claim(load, None)).count(), count);
        }
    }

    #[test]
    fn two_processors_carry_two_emulated_hosts() {
        let mut machine = two_processors();
        let claims = [(); 3].map(|()| machine.claim(Load::Processor, None));
        assert_eq!(claims.map(|claim| claim.is_some()), [true, true, false]);
        machine.release(claims[0].unwrap());
        assert!(machine.claim(Load::Processor, None).is_some());
    }

    #[test]
    fn a_background_job_takes_no_room_from_unit_tests_but_keeps_its_share_beside_emulators() {
        for (load, count) in [(Load::Light, 4), (Load::Processor, 1)] {
            let mut machine = two_processors();
            let background = machine.claim(Load::Background, None).unwrap();
            assert_eq!(std::iter::from_fn(|| machine.claim(load, None)).count(), count);
            machine.release(background);
            assert!(machine.claim(Load::Background, None).is_some(), "{load:?}");
        }
    }

    #[test]
    fn an_exclusive_job_runs_only_beside_background_jobs() {
        let mut machine = two_processors();
        machine.claim(Load::Background, None).unwrap();
        let light = machine.claim(Load::Light, None).unwrap();
        assert_eq!(machine.claim(Load::Alone, None), None);
        machine.release(light);
        machine.claim(Load::Alone, None).unwrap();
        assert_eq!(machine.claim(Load::Light, None), None);
    }

    #[test]
    fn an_exclusive_job_lets_others_pass_only_while_an_emulated_host_runs() {
        let mut machine = two_processors();
        machine.claim(Load::Light, None).unwrap();
        assert!(!machine.is_blocked(Load::Alone, None));
        machine.claim(Load::Processor, None).unwrap();
        assert!(machine.is_blocked(Load::Alone, None));
        assert!(!machine.is_blocked(Load::Light, None));
    }
}
