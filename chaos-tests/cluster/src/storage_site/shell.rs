//! Commands on the machines. Each has a time limit, and is logged with the time of day that the journals use.

use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::Value;
use tempfile::NamedTempFile;

use crate::lab::Lab;

/// Time limit of a command or a wait. The longest one takes about 45 s on an idle machine, and minutes beside other labs.
pub(super) const TIMEOUT: Duration = Duration::from_secs(450);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How often a long wait logs what it sees.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Logs a step with its time in UTC.
pub fn log(text: &str) {
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    eprintln!(
        "[{:02}:{:02}:{:02}] {}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        text.trim_end()
    );
}

/// Calls `poll` until it succeeds, less often as time passes. Panics with the last error at the time limit.
pub fn await_state<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let (began, mut report_at) = (Instant::now(), REPORT_INTERVAL);
    loop {
        let last = match poll() {
            Ok(found) => return found,
            Err(last) => last,
        };
        let waited = began.elapsed();
        assert!(
            waited < TIMEOUT,
            "waited {waited:.0?} for {what}; last seen: {last}"
        );
        if waited >= report_at {
            log(&format!("still waiting for {what}; last seen: {last}"));
            report_at = waited + REPORT_INTERVAL;
        }
        sleep((waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// A script that runs on a machine. It ends with the machine at the latest.
pub struct Running {
    what: String,
    child: Child,
    output: NamedTempFile,
}

impl Running {
    /// Its standard output and standard error so far.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.output.path()).unwrap_or_default()).into_owned()
    }

    /// Whether it has succeeded; `None` while it runs.
    pub fn outcome(&mut self) -> Option<bool> {
        self.child
            .try_wait()
            .expect("it is a child")
            .map(|status| status.success())
    }

    fn wait(&mut self) -> (bool, String) {
        let what = self.what.clone();
        let has_succeeded = await_state(&what, || self.outcome().ok_or_else(|| self.output()));
        (has_succeeded, self.output())
    }

    /// Waits for its success, and returns its output.
    #[track_caller]
    pub fn finish(mut self) -> String {
        let (has_succeeded, said) = self.wait();
        assert!(has_succeeded, "{} has failed:\n{said}", self.what);
        if !said.is_empty() {
            log(&said);
        }
        said
    }
}

/// Root's shell on one machine.
#[derive(Clone, Copy)]
pub struct Shell<'a> {
    pub(super) lab: &'a Lab,
    pub(super) machine: &'a str,
}

impl Shell<'_> {
    fn start(self, script: &str) -> Running {
        let output = NamedTempFile::new_in(self.lab.folder()).expect("a file");
        let file = || output.as_file().try_clone().expect("a descriptor");
        let mut command = self.lab.command(self.machine, script);
        command.stdin(Stdio::null()).stdout(file()).stderr(file());
        Running {
            what: format!("{}# {script}", self.machine),
            child: command.spawn().expect("nsenter of util-linux"),
            output,
        }
    }

    /// Starts a script.
    pub fn spawn(self, script: &str) -> Running {
        let running = self.start(script);
        log(&running.what);
        running
    }

    /// The output of a script that must succeed.
    #[track_caller]
    pub fn run(self, script: &str) -> String {
        self.spawn(script).finish()
    }

    /// Whether a script succeeds, and its output. Logs nothing.
    pub fn attempt(self, script: &str) -> (bool, String) {
        self.start(script).wait()
    }

    fn repeat<T>(self, script: &str, judge: impl Fn(bool, &str) -> Option<T>) -> T {
        let what = format!("{}# {script}", self.machine);
        log(&format!("{what} (repeated)"));
        await_state(&what, || {
            let (has_succeeded, said) = self.attempt(script);
            judge(has_succeeded, &said).ok_or(said)
        })
    }

    /// Repeats a script until it succeeds and prints `words`.
    pub fn await_words(self, script: &str, words: &str) {
        self.repeat(script, |has_succeeded, said| {
            (has_succeeded && said.contains(words)).then_some(())
        });
    }

    /// Repeats a script until it succeeds.
    pub fn retry(self, script: &str) {
        self.await_words(script, "");
    }

    /// Repeats a script until it fails with `words`. It must never succeed.
    pub fn await_refusal(self, script: &str, words: &str) {
        self.repeat(script, |has_succeeded, said| {
            assert!(!has_succeeded, "{script} was not refused: {said}");
            said.contains(words).then_some(())
        });
    }

    /// Repeats a command until it prints JSON that `fits`.
    pub fn await_json(self, command: &str, fits: impl Fn(&Value) -> bool) -> Value {
        self.repeat(
            &format!("{command} 2> /run/errors || {{ cat /run/errors; false; }}"),
            |has_succeeded, said| {
                serde_json::from_str::<Value>(said)
                    .ok()
                    .filter(|found| has_succeeded && fits(found))
            },
        )
    }

    /// The JSON that a command prints.
    pub fn json(self, command: &str) -> Value {
        self.await_json(command, |_| true)
    }

    /// Waits until the first Ceph in `ctl ceph status` `fits`, and returns it.
    pub fn await_ceph(self, fits: impl Fn(&Value) -> bool) -> Value {
        self.await_json("ctl ceph status -o json", |status| fits(&status["clusters"][0]))["clusters"][0]
            .clone()
    }

    /// Copies a JSON file, and sets `fields` in the copy.
    pub fn edit(self, from: &str, to: &str, fields: &Value) {
        let mut content = self.json(&format!("cat {from}"));
        for (name, value) in fields.as_object().expect("an object") {
            content[name] = value.clone();
        }
        self.lab.write(self.machine, to, &content.to_string());
    }
}

/// The elements of a JSON array; none of any other value.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}
