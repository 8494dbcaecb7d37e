//! Queries the installed VMM for its version and features, and again whenever its file has changed.
//!
//! The program is run for each query, which also proves that it works on this host: a truncated program, or one for another
//! architecture or with a missing library, reports nothing, and upgrades to it are refused in advance.
//!
//! - `--version`: version and build
//! - `--device-model`: the newest device model that it supports
//! - `--cpu-features`: the CPU features that it can show to guests beyond their CPU profile
//! - `--cpu-extensions`: the instructions that it can show to guests of the profile `cluster`
//! - `--kvm-cpu`: the TSC's rate, the address width and all CPU features that KVM offers
//! - `--post-copy`: whether it can receive a VM by post-copy, which depends on the kernel and the agent's user
//! - `--export`: whether it supports disks on NBD exports
//! - `--sandbox`: which parts of its sandbox work on this host
//!
//! Queries run independently and are repeated until they are answered, because the host may be slow. Until then the answer is
//! unknown, and callers wait for it ([`InstalledVmm::wait_for`]).

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use drover_proto::nbd::Export;
use drover_proto::v1::{KvmCpu, LookAtExportResponse, VmmBuild};
use drover_proto::{ApiError, Code};
use drover_vmm_config::DEVICE_MODEL_FIRST;
use libc::SIGKILL;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::host::file_watch::FileWatch;
use crate::images::digests::Stamp;

/// Time limit of a query, doubled after each timeout up to [`ANSWER_TIMEOUT_MAX`].
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(15);
const ANSWER_TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// Pause after a timeout, doubled each time up to [`QUERY_INTERVAL`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// How often a missing feature is queried again: the host may have changed.
const QUERY_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for probing an NBD export; the controller waits only a little longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(7);
/// Longest accepted version or build id, characters.
const VERSION_CHARS_MAX: usize = 64;
/// Maximum stored length of an answer, in characters. The full CPU feature list has about 4,000.
const ANSWER_CHARS_MAX: usize = 16_000;
/// VMM option that queries NBD support or, with a URI as its value, the size and mode of that export.
const EXPORT: &str = "--export";
/// The answer for a supported feature.
const OK: &str = "ok";

/// The result of querying the installed VMM program for its version or for a feature.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Answer {
    /// There is no answer yet.
    #[default]
    Pending,
    /// The first line of the program's output.
    Reported(String),
    /// The program failed. The string is the reason.
    Failed(String),
}

impl Answer {
    /// Whether the query is finished.
    pub fn is_known(&self) -> bool {
        *self != Self::Pending
    }

    /// The names that follow `ok` in the program's output, sorted.
    fn names(&self) -> Vec<String> {
        let mut words = match self {
            Self::Reported(text) => text.split(' '),
            _ => return Vec::new(),
        };
        if words.next() != Some(OK) {
            return Vec::new();
        }
        let mut names: Vec<String> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
        names.sort_unstable();
        names
    }

    /// `ok`, or why the feature is not supported.
    fn query_result(&self) -> String {
        match self {
            Self::Pending => "the installed VMM has not answered yet".to_owned(),
            Self::Reported(what) => what.clone(),
            Self::Failed(why) => {
                format!("the installed VMM cannot report its support: {why}")
            }
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending => f.write_str("no answer yet"),
            Self::Reported(what) => f.write_str(what),
            Self::Failed(why) => write!(f, "no answer: {why}"),
        }
    }
}

/// The version and features that the installed VMM has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmmSupport {
    /// The output of `--version`.
    pub version: Answer,
    post_copy: Answer,
    exports: Answer,
    device_model: Answer,
    cpu_features: Answer,
    cpu_extensions: Answer,
    kvm_cpu: Answer,
    /// The sandbox status: `ok`, or the parts that do not work on this host.
    pub sandbox: Answer,
}

impl VmmSupport {
    /// Whether all queries are finished.
    pub fn is_complete(&self) -> bool {
        let all = [
            &self.version,
            &self.post_copy,
            &self.exports,
            &self.device_model,
            &self.cpu_features,
            &self.cpu_extensions,
            &self.kvm_cpu,
            &self.sandbox,
        ];
        all.into_iter().all(Answer::is_known)
    }

    /// Version and build; `None` if unknown.
    pub fn build(&self) -> Option<VmmBuild> {
        match &self.version {
            Answer::Reported(text) => parse(text),
            _ => None,
        }
    }

    /// `ok`, or why the VMM cannot receive a VM by post-copy.
    pub fn post_copy(&self) -> String {
        self.post_copy.query_result()
    }

    /// `ok`, or why the VMM does not support disks on NBD exports.
    pub fn exports(&self) -> String {
        self.exports.query_result()
    }

    /// The newest device model that the VMM supports, along with all lower ones; `DEVICE_MODEL_FIRST` if unknown.
    pub fn device_model(&self) -> u32 {
        match &self.device_model {
            Answer::Reported(text) => text.parse().unwrap_or(DEVICE_MODEL_FIRST),
            _ => DEVICE_MODEL_FIRST,
        }
    }

    /// The CPU features that the VMM can expose to guests beyond their CPU profile, sorted; empty until the VMM has
    /// answered.
    pub fn cpu_features(&self) -> Vec<String> {
        self.cpu_features.names()
    }

    /// The instruction set extensions that the VMM can expose to guests of the `cluster` profile; empty if unknown.
    pub fn cpu_extensions(&self) -> Vec<String> {
        self.cpu_extensions.names()
    }

    /// The CPU as KVM offers it; `None` if the VMM has not answered yet.
    pub fn kvm_cpu(&self) -> Option<KvmCpu> {
        match &self.kvm_cpu {
            Answer::Reported(text) => KvmCpu::from_line(text),
            _ => None,
        }
    }

    /// Whether the queries needed to start a VMM are answered.
    pub fn is_sufficient(&self, sandboxed: bool) -> bool {
        let known =
            self.device_model.is_known() && self.cpu_features.is_known() && self.cpu_extensions.is_known();
        known && (!sandboxed || self.sandbox.is_known())
    }
}

/// The installed VMM program, which is used to start new VMs.
pub struct InstalledVmm {
    program: PathBuf,
    /// The command-line option that queries the VMM's sandbox support.
    sandbox_question: String,
    /// Time limit of the first query.
    first_timeout: Duration,
    support: watch::Sender<VmmSupport>,
}

impl InstalledVmm {
    /// Creates the handle without querying the program; see [`Self::query`].
    pub fn new(program: &Path, sandbox_question: String) -> Self {
        Self {
            program: program.to_owned(),
            sandbox_question,
            first_timeout: ANSWER_TIMEOUT_MIN,
            support: watch::Sender::default(),
        }
    }

    /// The answers received so far.
    pub fn support(&self) -> VmmSupport {
        self.support.borrow().clone()
    }

    /// Waits until the answers satisfy the predicate `enough`, and returns them.
    pub async fn wait_for(&self, enough: impl Fn(&VmmSupport) -> bool) -> VmmSupport {
        let mut support = self.support.subscribe();
        let found = support.wait_for(enough).await;
        found.expect("`self` owns the sender").clone()
    }

    /// Waits for all queries and returns the answers. After `complete_by`, waits only for the device model and the CPU
    /// features; after `needed_by`, returns the answers received so far.
    pub async fn support_by(&self, complete_by: Instant, needed_by: Instant) -> VmmSupport {
        if let Ok(complete) = timeout_at(complete_by, self.wait_for(VmmSupport::is_complete)).await {
            return complete;
        }
        let needed = self.wait_for(|support| support.is_sufficient(false));
        let needed = timeout_at(needed_by, needed).await;
        needed.unwrap_or_else(|_| self.support())
    }

    /// Queries the program forever, and starts again when its file changes.
    pub async fn query(&self) {
        let program = self.program.clone();
        let file = FileWatch::start(move || vec![program.clone()]);
        let stamp = || std::fs::metadata(&self.program).ok().as_ref().map(Stamp::of);
        loop {
            let known = stamp();
            let replaced = file.until(|| stamp() != known);
            let all = async {
                tokio::join!(
                    self.query_until_answered("--version", |support| &mut support.version),
                    self.query_until_answered("--device-model", |support| &mut support.device_model),
                    self.query_until_answered("--cpu-features", |support| &mut support.cpu_features),
                    self.query_until_answered("--cpu-extensions", |support| &mut support.cpu_extensions),
                    self.query_until_answered("--kvm-cpu", |support| &mut support.kvm_cpu),
                    self.query_until_answered("--post-copy", |support| &mut support.post_copy),
                    self.query_until_answered(EXPORT, |support| &mut support.exports),
                    self.query_until_answered(&self.sandbox_question, |support| &mut support.sandbox),
                )
            };
            tokio::select! {
                () = replaced => tracing::info!("the installed VMM has changed"),
                _ = all => {}
            }
            self.support.send_replace(VmmSupport::default());
        }
    }

    /// Retries `question` until the program answers. Keeps polling if the answer can change while the program stays the same.
    async fn query_until_answered(&self, question: &str, place: fn(&mut VmmSupport) -> &mut Answer) {
        let (mut time_limit, mut backoff) = (self.first_timeout, BACKOFF_MIN.min(self.first_timeout));
        loop {
            let answer = answer(&self.program, question, time_limit).await;
            if !answer.is_known() {
                // Keep the previous answer: a timeout does not mean that it has changed.
                sleep(backoff).await;
                (time_limit, backoff) = (
                    (time_limit * 2).min(ANSWER_TIMEOUT_MAX),
                    (backoff * 2).min(QUERY_INTERVAL),
                );
                continue;
            }
            // Keep polling for missing post-copy support, which depends on the host. Other answers depend only on the program.
            let is_final = match &answer {
                Answer::Reported(what) => what == OK || question != "--post-copy",
                _ => false,
            };
            self.store_answer(question, place, answer);
            if is_final {
                std::future::pending::<()>().await;
            }
            sleep(QUERY_INTERVAL).await;
        }
    }

    fn store_answer(&self, question: &str, place: fn(&mut VmmSupport) -> &mut Answer, answer: Answer) {
        self.support.send_if_modified(|support| {
            let known = place(support);
            let changed = *known != answer;
            if changed {
                tracing::info!("installed VMM, {question}: {answer}");
                *known = answer;
            }
            changed
        });
    }
}

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default().trim();
    line.chars().take(ANSWER_CHARS_MAX).collect()
}

/// Probes an NBD export with the installed VMM.
///
/// # Errors
/// `disk_unusable`: the export cannot be used as a disk. `internal`: the VMM does not answer.
pub async fn probe_nbd_export(program: &Path, export: &Export) -> Result<LookAtExportResponse, ApiError> {
    let question = format!("{EXPORT}={export}");
    let internal = |why: String| ApiError::new(Code::Internal, why);
    let output = timeout(PROBE_TIMEOUT, run(program, &question)).await;
    let slow = |_| {
        internal(format!(
            "no answer to {question} within {} s: this host or the server is slow",
            PROBE_TIMEOUT.as_secs()
        ))
    };
    let output = output
        .map_err(slow)?
        .map_err(|error| internal(error.to_string()))?;
    if !output.status.success() {
        return Err(internal(format!("{question} ended with {}", output.status)));
    }
    let answer = first_line(&String::from_utf8_lossy(&output.stdout));
    parse_export(&answer).ok_or_else(|| ApiError::new(Code::DiskUnusable, answer))
}

fn parse_export(answer: &str) -> Option<LookAtExportResponse> {
    let mut words = answer.strip_prefix("ok ")?.split(' ');
    let (size, mode) = (words.next()?, words.next()?);
    Some(LookAtExportResponse {
        size_bytes: size.parse().ok()?,
        read_only: match mode {
            "ro" => true,
            "rw" => false,
            _ => return None,
        },
    })
}

/// Runs one query. Returns `Pending` after a timeout or if the process was killed, which happens on a host without free
/// memory.
async fn answer(program: &Path, question: &str, time_limit: Duration) -> Answer {
    match timeout(time_limit, run(program, question)).await {
        Err(_) => {
            let waited = time_limit.as_secs();
            tracing::warn!("the installed VMM has not answered {question} within {waited} s; retrying");
            Answer::Pending
        }
        Ok(Err(error)) => Answer::Failed(error.to_string()),
        Ok(Ok(output)) if output.status.success() => {
            Answer::Reported(first_line(&String::from_utf8_lossy(&output.stdout)))
        }
        Ok(Ok(output)) if output.status.signal() == Some(SIGKILL) => {
            tracing::warn!("the installed VMM was killed while it ran {question}; retrying");
            Answer::Pending
        }
        Ok(Ok(output)) => Answer::Failed(format!("{question} ended with {}", output.status)),
    }
}

async fn run(program: &Path, question: &str) -> std::io::Result<std::process::Output> {
    let mut command = Command::new(program);
    command.arg(question).stdin(Stdio::null()).stderr(Stdio::null());
    command.kill_on_drop(true).output().await
}

fn parse(text: &str) -> Option<VmmBuild> {
    let mut words = text.split_whitespace();
    let (name, version) = (words.next()?, words.next()?);
    let build = match (words.next(), words.next(), words.next()) {
        (None, ..) => "",
        (Some("build"), Some(build), None) => build,
        _ => return None,
    };
    let sound = name == "drover-vmm"
        && version.starts_with(|first: char| first.is_ascii_digit())
        && build.bytes().all(|byte| byte.is_ascii_hexdigit())
        && version.len().max(build.len()) <= VERSION_CHARS_MAX;
    sound.then(|| VmmBuild {
        version: version.to_owned(),
        build: build.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Replaces the program as a package manager does: renames a new file over the old one.
    fn install(program: &Path, script: &str) {
        let staged = program.with_extension("new");
        fs::write(&staged, script).unwrap();
        fs::set_permissions(&staged, fs::Permissions::from_mode(0o755)).unwrap();
        fs::rename(&staged, program).unwrap();
    }

    #[test]
    fn parse_accepts_only_drover_vmm_version_output() {
        let build = |version: &str, build: &str| {
            Some(VmmBuild {
                version: version.to_owned(),
                build: build.to_owned(),
            })
        };
        assert_eq!(parse("drover-vmm 0.1.0 build 0aff\n"), build("0.1.0", "0aff"));
        assert_eq!(parse("drover-vmm 0.2.0-rc1\n"), build("0.2.0-rc1", ""));
        for wrong in [
            "",
            "drover-vmm",
            "qemu 7.2",
            "drover-vmm new",
            "drover-vmm 1.0 build",
            "drover-vmm 1.0 build x/",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
        let long = format!("drover-vmm 1.0 build {}", "a".repeat(VERSION_CHARS_MAX + 1));
        assert_eq!(parse(&long), None);
    }

    /// A program that answers `--version` with `build`, and all other options by running `rest`.
    fn script(build: &str, rest: &str) -> String {
        format!("#!/bin/sh\ntest $1 = --version && echo drover-vmm 0.1.0 build {build} || {rest}\n")
    }

    #[tokio::test]
    async fn replaced_program_is_queried_again_and_a_broken_one_has_no_build() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("drover-vmm");
        let installed = InstalledVmm::new(&program, "--sandbox".to_owned());
        let check = async {
            let whole = installed.wait_for(VmmSupport::is_complete).await;
            assert_eq!(whole.build(), None);
            for build in ["01", "02"] {
                install(&program, &script(build, "echo ok"));
                let is_new = |support: &VmmSupport| support.build().is_some_and(|found| found.build == build);
                installed
                    .wait_for(|support| is_new(support) && support.is_complete())
                    .await;
            }
            install(&program, "#!/bin/sh\nexit 1\n");
            let broken = installed
                .wait_for(|support| support.is_complete() && support.build().is_none())
                .await;
            assert!(broken.post_copy().contains("--post-copy ended with"));
            install(&program, &script("03", "echo ok"));
            installed.wait_for(|support| support.post_copy() == OK).await;
            install(&program, &script("04", "echo no such file"));
            let unable = installed
                .wait_for(|support| support.post_copy() == "no such file")
                .await;
            assert_eq!(
                (unable.device_model(), unable.cpu_features()),
                (DEVICE_MODEL_FIRST, Vec::new()),
                "it does not know the questions"
            );
            install(&program, &script("05", "echo 23"));
            installed.wait_for(|support| support.device_model() == 23).await;
            install(&program, &script("06", "echo ok pcid md_clear"));
            let names = ["md_clear", "pcid"];
            installed
                .wait_for(|support| support.cpu_features() == names)
                .await;
        };
        tokio::select! {
            () = installed.query() => unreachable!("it asks for ever"),
            () = check => {}
        }
    }

    #[tokio::test]
    async fn slow_program_is_retried_and_stays_pending_until_it_answers() {
        let dir = tempfile::tempdir().unwrap();
        let (program, slow, asked) = (
            dir.path().join("drover-vmm"),
            dir.path().join("slow"),
            dir.path().join("asked"),
        );
        fs::write(&slow, "").unwrap();
        let text = format!(
            "#!/bin/sh\nif test -e {0}; then echo $1 >> {1}; exec sleep 1000; fi\necho ok\n",
            slow.display(),
            asked.display()
        );
        install(&program, &text);
        let mut installed = InstalledVmm::new(&program, "--sandbox".to_owned());
        installed.first_timeout = Duration::from_millis(5);
        let times_asked = || {
            let lines = fs::read_to_string(&asked).unwrap_or_default();
            lines.lines().filter(|line| *line == "--sandbox").count()
        };
        let check = async {
            while times_asked() < 3 {
                sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(installed.support(), VmmSupport::default());
            fs::remove_file(&slow).unwrap();
            let support = installed.wait_for(|support| support.is_sufficient(true)).await;
            assert_eq!(support.sandbox, Answer::Reported(OK.to_owned()));
        };
        tokio::select! {
            () = installed.query() => unreachable!("it asks for ever"),
            () = check => {}
        }
    }

    #[tokio::test]
    async fn vmm_support_query_waits_for_pending_cpu_features() {
        let installed = InstalledVmm::new(Path::new("drover-vmm"), "--sandbox".to_owned());
        let now = Instant::now();
        assert_eq!(installed.support_by(now, now).await, VmmSupport::default());
        let says = |text: &str| Answer::Reported(text.to_owned());
        let answers = async {
            installed.store_answer("--device-model", |support| &mut support.device_model, says("10"));
            installed.store_answer(
                "--cpu-extensions",
                |support| &mut support.cpu_extensions,
                says("ok"),
            );
            tokio::task::yield_now().await;
            installed.store_answer(
                "--cpu-features",
                |support| &mut support.cpu_features,
                says("ok pcid"),
            );
        };
        // The sandbox query and the remaining queries stay unanswered.
        let (support, ()) = tokio::join!(installed.support_by(now, now + ANSWER_TIMEOUT_MAX), answers);
        assert_eq!(
            (support.device_model(), support.cpu_features()),
            (10, vec!["pcid".to_owned()])
        );
    }

    #[tokio::test]
    async fn query_distinguishes_failure_and_sigkill() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("drover-vmm");
        // Reset the SIGINT handler, because a shell's background jobs and their children ignore that signal.
        let script = "#!/bin/sh\nexec env --default-signal=INT sh -c 'kill -$0 $$; exit $0' $1\n";
        install(&program, script);
        assert!(
            matches!(answer(&program, "2", ANSWER_TIMEOUT_MAX).await, Answer::Failed(_)),
            "SIGINT"
        );
        assert_eq!(answer(&program, "9", ANSWER_TIMEOUT_MAX).await, Answer::Pending);
        install(&program, "#!/bin/sh\nexit $1\n");
        assert!(matches!(
            answer(&program, "127", ANSWER_TIMEOUT_MAX).await,
            Answer::Failed(_)
        ));
        assert_eq!(
            answer(&program, "0", ANSWER_TIMEOUT_MAX).await,
            Answer::Reported(String::new())
        );
    }
}
