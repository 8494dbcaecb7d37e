//! Runs each seed in a process of its own. Libraries keep counters and generators in globals, which only a new process resets;
//! and a run that hangs or crashes is a result like any other.

#![allow(unsafe_code, reason = "fork(2) has no safe interface")]

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{ForkResult, Pid, alarm, fork, pipe};
use tracing::Level;

use crate::identities::Identities;
use crate::logs::Logs;
use crate::timeline::{self, Outcome, Violation};
use crate::{kernel, run};

/// Real seconds after which a run counts as hanging; an unoptimised build on a busy machine needs a tenth of it.
const RUN_TIMEOUT_S: u32 = 600;
/// An unoptimised controller has large futures.
const STACK_BYTES: usize = 64 << 20;

/// What a run prints while it runs.
#[derive(Clone, Copy, Default)]
pub struct Output {
    /// The whole timeline.
    pub timeline: bool,
    /// The logs of controllers and agents from this level on.
    pub logs: Option<Level>,
}

/// A run in progress.
pub struct Child {
    /// Its seed.
    pub seed: u64,
    pid: Pid,
    outcome: File,
    folder: PathBuf,
}

impl Child {
    /// Starts the run of `seed`, with its files in `folder`.
    pub fn start(
        seed: u64,
        identities: &'static Identities,
        folder: &Path,
        output: Output,
    ) -> io::Result<Self> {
        let (reader, writer) = pipe()?;
        let folder = folder.to_owned();
        // SAFETY: this process has only one thread, so the child inherits no lock that is held.
        if let ForkResult::Parent { child } = unsafe { fork() }? {
            return Ok(Self {
                seed,
                pid: child,
                outcome: reader.into(),
                folder,
            });
        }
        alarm::set(RUN_TIMEOUT_S);
        // Paths appear in events, so they must be the same in every run of a seed.
        std::fs::create_dir(&folder)?;
        std::env::set_current_dir(&folder)?;
        timeline::begin(writer.into(), output.timeline);
        if let Some(level) = output.logs {
            tracing::subscriber::set_global_default(Logs(level)).map_err(io::Error::other)?;
        }
        // A new thread, because hash maps take their keys from a thread-local that this one has already set.
        kernel::random::seed(seed);
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = thread.spawn(move || run::run(seed, identities, "/proc/self/cwd".into()));
        std::process::exit(i32::from(thread.map_or(true, |thread| thread.join().is_err())))
    }

    fn finish(mut self, status: WaitStatus) -> io::Result<Outcome> {
        let mut json = Vec::new();
        self.outcome.read_to_end(&mut json)?;
        if self.folder.exists() {
            std::fs::remove_dir_all(&self.folder)?;
        }
        Ok(serde_json::from_slice(&json).unwrap_or_else(|_| Outcome {
            violation: Some(Violation {
                rule: "run-ends".to_owned(),
                what: format!("the run has no result; SIGALRM means that a task never waits: {status:?}"),
                timeline: String::new(),
            }),
            ..Outcome::default()
        }))
    }
}

/// Waits until one of `children` has ended, removes it, and returns its seed and outcome.
pub fn next_outcome(children: &mut Vec<Child>) -> io::Result<(u64, Outcome)> {
    let status = wait()?;
    let at = children.iter().position(|child| Some(child.pid) == status.pid());
    let child = children.swap_remove(at.ok_or_else(|| io::Error::other("an unknown child has ended"))?);
    Ok((child.seed, child.finish(status)?))
}
