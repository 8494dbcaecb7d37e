//! Lost hosts in short: what `cargo xtask chaos --hosts` does without end, with a seed that never changes.

use drover_chaos_cluster::losses::plan::Round;
use drover_chaos_cluster::losses::{Losses, hosts};

use super::*;

/// Of this seed the first rounds have most kinds of fault.
const SEED: u64 = 1;
const ROUNDS: u64 = 5;

#[test]
fn vms_survive_hosts_and_controllers_that_are_lost_in_all_ways_and_none_runs_twice() {
    if !require(&[Capability::Kvm, Capability::QemuUtils]) {
        return;
    }
    let Some(cluster) = Cluster::with_hosts_or_skip(&Settings::default(), hosts()) else {
        return;
    };
    let mut losses = Losses::new(cluster);
    for number in 1..=ROUNDS {
        let round = Round::draw(SEED, number);
        eprintln!(
            "round {number}: {round}; again: cargo xtask chaos --hosts --seed {SEED} --from {number} --rounds 1"
        );
        losses.round(&round);
    }
    let (faults, _) = losses.totals();
    assert!(faults >= ROUNDS);
}
