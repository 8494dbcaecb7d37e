//! The cluster that the demo runs on: a temporary one, or with `--keep` the user's development cluster.
//!
//! The development cluster may exist already. The demo only adds to it, under names that are free.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::guard::Guard;
use crate::Outcome;
use crate::artifacts::Plain;
use crate::tool::{ask, show};

/// Variables that would make `ctl` use another cluster or identity.
const OVERRIDING_VARS: [&str; 2] = ["DROVER_CONTEXT", "DROVER_TOKEN"];

/// Limit for the start of the cluster or of a VM. Emulated hosts on a busy machine need more than `ctl`'s defaults.
pub const START_TIMEOUT: &str = "5m";

/// A development cluster.
pub struct Cluster {
    plain: Plain,
    /// The folder of a temporary cluster, which is removed on drop. `None`: `ctl`'s default folder.
    temporary: Option<(PathBuf, Guard)>,
}

impl Cluster {
    /// The cluster that `ctl` uses by default. It outlives the demo.
    pub fn kept(plain: Plain) -> Self {
        Self {
            plain,
            temporary: None,
        }
    }

    /// A cluster in a new folder. It ends with the demo.
    pub fn temporary(plain: Plain) -> Outcome<Self> {
        let dir = std::env::temp_dir().join(format!("drover-demo-{}", std::process::id()));
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let guard = Guard::start(&plain.ctl, &dir).map_err(|error| format!("the demo's guard: {error}"))?;
        Ok(Self {
            plain,
            temporary: Some((dir, guard)),
        })
    }

    /// `ctl` with these arguments, for this cluster.
    pub fn ctl(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.plain.ctl);
        command.args(words);
        for name in OVERRIDING_VARS {
            command.env_remove(name);
        }
        if let Some((dir, _)) = &self.temporary {
            command.env("DROVER_DEV_DIR", dir);
        }
        command
    }

    /// The JSON output of a `ctl` command.
    pub fn json(&self, words: &[&str]) -> Outcome<Value> {
        let text = ask(self.ctl(words).args(["-o", "json"]))?;
        serde_json::from_str(&text).map_err(|error| format!("ctl {}: {error}", words.join(" ")))
    }

    /// Starts what does not run yet. Returns whether the hosts are emulated; those of an existing cluster may be so unasked.
    pub fn up(&self, emulate: bool, with_linux: bool) -> Outcome<bool> {
        let probe = format!("probe={}", self.plain.probe.display());
        let mut up = self.ctl(&["dev", "up", "--image", &probe, "--timeout", START_TIMEOUT]);
        up.args(emulate.then_some("--emulate"));
        up.args((!with_linux).then_some("--no-linux"));
        show(&mut up)?;
        show(&mut self.ctl(&["host", "list"]))?;
        Ok(self.json(&["dev", "status"])?["emulated"] == true)
    }

    /// The names in `ctl KIND list`.
    pub fn names(&self, kind: &str) -> Outcome<Vec<String>> {
        let names = ask(&mut self.ctl(&[kind, "list", "--quiet"]))?;
        Ok(names.lines().map(str::to_owned).collect())
    }

    /// The first of `PREFIX1`, `PREFIX2`, … that is the name of neither a VM nor a volume.
    pub fn free_name(&self, prefix: &str) -> Outcome<String> {
        let taken = [self.names("vm")?, self.names("volume")?].concat();
        Ok(first_free(prefix, &taken))
    }

    /// How to log in to the running cluster, use `ctl` with it, and stop it.
    pub fn instructions(&self) -> Outcome<String> {
        // On a running cluster this changes nothing.
        let status = self.json(&["dev", "up", "--no-linux"])?;
        let is_set = |name: &&str| std::env::var_os(name).is_some();
        let to_unset: Vec<_> = OVERRIDING_VARS.into_iter().filter(is_set).collect();
        let programs = self.plain.ctl.parent().unwrap_or(Path::new("."));
        Ok(instructions(&status, programs, &to_unset))
    }

    /// The command that stops the cluster, for a shell without `ctl` on its `PATH`.
    pub fn stop_command(&self) -> String {
        format!("{} dev down", quoted(&self.plain.ctl))
    }
}

fn first_free(prefix: &str, taken: &[String]) -> String {
    let mut names = (1..=taken.len() + 1).map(|number| format!("{prefix}{number}"));
    let free = names.find(|name| !taken.contains(name));
    free.expect("there are more candidates than taken names")
}

/// `status` is the JSON output of `ctl dev up`.
fn instructions(status: &Value, programs: &Path, to_unset: &[&str]) -> String {
    let url = status["api"].as_str().unwrap_or("-");
    let login = match (
        status["login"]["user"].as_str(),
        status["login"]["password"].as_str(),
    ) {
        (Some(user), Some(password)) => format!("user {user}, password {password}"),
        _ => "none; `ctl dev up` says why".to_owned(),
    };
    let mut shell = format!("export PATH={}:$PATH", quoted(programs));
    if !to_unset.is_empty() {
        shell += &format!("; unset {}", to_unset.join(" "));
    }
    format!(
        "The cluster keeps running.\n  \
         web console  {url} (its certificate is self-signed)\n  \
         log-in       {login}\n  \
         to use ctl   {shell}\n  \
         to stop      ctl dev down (with --purge it also deletes the cluster)"
    )
}

/// A path as one word for a shell.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_second_demo_takes_a_name_that_is_free() {
        assert_eq!(first_free("vm", &[]), "vm1");
        assert_eq!(first_free("vm", &["vm2", "vm1", "web"].map(str::to_owned)), "vm3");
    }

    #[test]
    fn the_instructions_have_all_that_a_shell_and_a_browser_need() {
        let status = json!({"api": "https://127.0.0.1:1", "login": {"user": "admin", "password": "secret"}});
        let text = instructions(&status, Path::new("/ada's code/debug"), &["DROVER_CONTEXT"]);
        for wanted in [
            "https://127.0.0.1:1",
            "user admin, password secret",
            r"export PATH='/ada'\''s code/debug':$PATH; unset DROVER_CONTEXT",
            "ctl dev down",
        ] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        assert!(instructions(&status, Path::new("/debug"), &[]).contains("export PATH=/debug:$PATH\n"));
    }
}
