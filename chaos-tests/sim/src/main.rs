//! `drover-sim`: runs real controllers and agents under simulated time, networks, disks and faults. See docs/internals/simulation.md.
//!
//! ```text
//!   search ─► child, one for each seed ─► run ─┬─ cluster ─┬─ controller ── real services, disk, bmc, witness_process
//!                                              │           └─ server ─ host ── real agent and keeper, vmm, storage, backups, ceph
//!                                              ├─ users, faults
//!                                              └─ checks ─► timeline
//!                                        all on the kernel: processes, clocks, random numbers, network
//! ```

mod allocator;
mod backups;
mod bmc;
mod ceph;
mod checks;
mod child;
mod cluster;
mod controller;
mod disk;
mod faults;
mod host;
mod identities;
mod kernel;
mod levels;
mod logs;
mod notify;
mod pools;
mod run;
mod search;
mod server;
mod shape;
mod storage;
mod timeline;
mod users;
mod vmm;
mod witness_process;

use std::num::NonZero;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tracing::Level;

/// Seeds of a search without `--seeds` and `--minutes`.
const SEEDS_DEFAULT: u64 = 1_000;

/// Searches for orders of events in which a cluster breaks one of its rules.
#[derive(Parser)]
#[command(name = "cargo xtask sim")]
struct Arguments {
    /// How many seeds to run [default: 1000; with --minutes no limit]
    #[arg(long, value_name = "N")]
    seeds: Option<NonZero<u64>>,
    /// Run only this seed, and print its whole timeline
    #[arg(long, value_name = "S", conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Start no further seed after this time
    #[arg(long, value_name = "M")]
    minutes: Option<NonZero<u64>>,
    /// The first seed
    #[arg(long, value_name = "S", default_value_t = 1)]
    first: u64,
    /// Skip the seeds without VM backups
    #[arg(long, conflicts_with = "seed")]
    backups: bool,
    /// Run the seeds with Ceph on the hosts, which are a separate range; --first counts from its start
    #[arg(long, conflicts_with_all = ["seed", "backups"])]
    ceph: bool,
    /// Run only seeds with maintenance runs, also with --ceph; --first counts from the first of them
    #[arg(long, conflicts_with_all = ["seed", "backups"])]
    maintenance: bool,
    /// Continue after a violation, and sum the violations up by rule
    #[arg(long)]
    keep_going: bool,
    /// Run each seed twice, and compare the traces
    #[arg(long)]
    twice: bool,
    /// With --seed: also print the logs of controllers and agents (warn, info, debug)
    #[arg(long, value_name = "LEVEL", requires = "seed")]
    logs: Option<Level>,
    /// Print how often each kind of fault struck, each command was accepted and each deadline was met
    #[arg(long)]
    counts: bool,
    /// Seeds that run at the same time [default: one for each processor]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZero<usize>>,
}

impl Arguments {
    fn first_seed(&self) -> u64 {
        let range = if self.ceph { shape::CEPH_SEEDS } else { 0 };
        let offset = if self.maintenance {
            shape::MAINTENANCE_SEEDS
        } else {
            0
        };
        self.seed.unwrap_or(self.first.saturating_add(range + offset))
    }

    fn seeds(&self) -> impl Iterator<Item = u64> {
        let default = if self.minutes.is_some() {
            u64::MAX
        } else {
            SEEDS_DEFAULT
        };
        let count = self.seed.map_or(self.seeds.map_or(default, NonZero::get), |_| 1);
        (self.first_seed()..=u64::MAX)
            .filter(|seed| !self.maintenance || shape::is_maintenance_seed(*seed))
            .take(usize::try_from(count).unwrap_or(usize::MAX))
            .filter(|seed| !self.backups || shape::is_backup_seed(*seed))
    }

    fn jobs(&self) -> usize {
        let jobs = self.jobs.or_else(|| std::thread::available_parallelism().ok());
        jobs.filter(|_| self.seed.is_none()).map_or(1, NonZero::get)
    }

    fn is_over(&self, elapsed: Duration) -> bool {
        self.minutes
            .is_some_and(|minutes| elapsed.as_secs() / 60 >= minutes.get())
    }
}

fn main() -> ExitCode {
    match search::search(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("drover-sim: {error:#}");
            ExitCode::from(2)
        }
    }
}
