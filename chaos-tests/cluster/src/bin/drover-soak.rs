//! Migrates a VM again and again, each time with a random fault. `cargo xtask chaos` builds and starts it, see [`RunConfig`].
//!
//! A kill that breaks a rule is reported with what was seen, the command that repeats it and a folder of logs. The next kill gets a new cluster.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use drover_chaos_cluster::cluster::HOSTS;
use drover_chaos_cluster::failed::{keep_logs, panic_message};
use drover_chaos_cluster::run_config::{FAILURES_MAX, RunConfig};
use drover_chaos_cluster::soak::plan::FaultPlan;
use drover_chaos_cluster::soak::summary::SoakSummary;
use drover_chaos_cluster::soak::{FaultResult, Soak};
use drover_chaos_cluster::{Cluster, Settings};

/// A run and its counts.
struct Run {
    config: RunConfig,
    soak: Option<Soak>,
    summary: SoakSummary,
    failures: u64,
    started: Instant,
}

fn main() -> ExitCode {
    let config = match RunConfig::from_args("cargo xtask chaos") {
        Ok(config) => config,
        Err(why) => {
            eprintln!("drover-soak: {why}");
            return ExitCode::from(2);
        }
    };
    let mut run = Run {
        config,
        soak: None,
        summary: SoakSummary::default(),
        failures: 0,
        started: Instant::now(),
    };
    run.run_all();
    run.finish();
    match run.failures {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

impl Run {
    fn run_all(&mut self) {
        let limit = self.config.time_limit();
        let (first, kills) = (self.config.from, self.config.count);
        for number in first..first.saturating_add(kills) {
            if limit.is_some_and(|limit| self.started.elapsed() >= limit) {
                println!("the time limit is reached");
                return;
            }
            if self.failures == FAILURES_MAX {
                println!("{FAILURES_MAX} kills broke a rule");
                return;
            }
            self.run_one(number);
        }
    }

    fn run_one(&mut self, number: u64) {
        let plan = FaultPlan::draw(self.config.seed, number);
        let last = self.config.from.saturating_add(self.config.count) - 1;
        print!("kill {number} of {last}, seed {}: {plan} ", plan.seed);
        // The result follows on the same line.
        let _ = std::io::stdout().flush();
        let config = &self.config;
        let soak = &mut self.soak;
        // Unwind safe: after a panic only the logs of `soak` are read.
        let done = catch_unwind(AssertUnwindSafe(|| {
            let soak = soak.get_or_insert_with(|| start(config));
            let began = Instant::now();
            (soak.run(&plan), began.elapsed())
        }));
        match done {
            Ok((result, took)) => self.report_result(&plan, result, took),
            Err(panic) => self.report_failure(&plan, &panic_message(panic.as_ref())),
        }
    }

    fn report_result(&mut self, plan: &FaultPlan, result: FaultResult, took: Duration) {
        self.summary.add(plan, result, took);
        let hit = if result.hit { "" } else { " (not hit)" };
        println!(
            "-> {:?}{hit}, epoch {}, {:.1} s; {} failed, {} left",
            result.outcome,
            result.epoch,
            took.as_secs_f64(),
            self.failures,
            self.time_left(plan.number)
        );
    }

    /// How long the kills after this one will take, at the pace so far.
    fn time_left(&self, number: u64) -> String {
        let done = number - self.config.from + 1;
        let to_do = self.config.count.saturating_sub(done);
        let seconds = self.started.elapsed().as_secs().saturating_mul(to_do) / done;
        format!("{} min", seconds.div_ceil(60))
    }

    fn report_failure(&mut self, plan: &FaultPlan, why: &str) {
        self.failures += 1;
        let folder = self
            .config
            .logs
            .join(format!("seed-{}-kill-{}", plan.seed, plan.number));
        let kept = match self.soak.take() {
            Some(soak) => keep_logs(soak.cluster().scratch(), &folder),
            None => Err(std::io::Error::other("the cluster did not start")),
        };
        println!(
            "\nFAILED: kill {} of seed {}: {plan}\n  {why}",
            plan.number, plan.seed
        );
        println!(
            "  again: cargo xtask chaos --seed {} --from {} --kills 1",
            plan.seed, plan.number
        );
        match kept {
            Ok(()) => println!("  logs: {}", folder.display()),
            Err(error) => println!("  no logs: {}: {error}", folder.display()),
        }
    }

    fn finish(&mut self) {
        if let Some(soak) = &mut self.soak {
            match catch_unwind(AssertUnwindSafe(|| soak.finish())) {
                Ok(last) => println!("the guest at the end: {last}"),
                Err(panic) => {
                    self.failures += 1;
                    println!("FAILED: at the end: {}", panic_message(panic.as_ref()));
                }
            }
        }
        print!("{}", self.summary);
        println!(
            "{} kills of seed {} from {} on in {} s, half of them within {:.1} s; {} failed",
            self.summary.kills(),
            self.config.seed,
            self.config.from,
            self.started.elapsed().as_secs(),
            self.summary.median().as_secs_f64(),
            self.failures
        );
    }
}

fn start(config: &RunConfig) -> Soak {
    let settings = Settings {
        // On a busy machine a migration may stall before its fault is injected. It must not end by itself then.
        stall_timeout_ms: 10_000,
        ..Settings::default()
    };
    let mut setup = config.setup(settings, HOSTS);
    // Recent kernels forbid the rules of `Network::join` in a user namespace.
    setup.as_root = true;
    Soak::new(Cluster::start(&setup).expect("the cluster starts"))
}
