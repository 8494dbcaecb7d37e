//! The web console: checked, tested and built before the controllers, which embed it.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::summary::TestSummary;
use crate::tool::{ask, command, show};

/// The oldest Node.js that Vite runs on.
const NODE_OLDEST: (u32, u32) = (20, 19);
/// Debian's, which the tests drive.
const BROWSER: &str = "chromium";

/// What is run, in order: its name among the tests, and npm's script with its arguments.
const STEPS: [(&str, &[&str]); 3] = [
    ("web: types, lints, formatting, units", &["check"]),
    ("web: the build", &["build"]),
    ("web: pages in a browser", &["browser", "--", "--project=pages"]),
];

/// Runs it all. Without Node.js it is skipped, and controllers serve no console.
pub fn run(total: &mut TestSummary) {
    if let Some(problem) = node_problem() {
        for (name, _) in STEPS {
            total.skip(name, &problem);
        }
        return;
    }
    if let Err(why) = install() {
        return total.check("web: packages (npm ci)", Err(why));
    }
    for (name, script) in STEPS {
        if script[0] == "browser" && ask(&mut command(BROWSER, &["--version"])).is_err() {
            total.skip(name, "there is no chromium");
            continue;
        }
        total.check(name, show(npm().arg("run").args(script)));
    }
}

/// Writes `web/dist`, which the next build of the controllers embeds.
pub fn build() -> Outcome<()> {
    if let Some(problem) = node_problem() {
        return Err(problem);
    }
    install()?;
    show(npm().args(["run", "build"]))
}

/// The packages that the lock file names, unless they are there.
fn install() -> Outcome<()> {
    let modules = folder().join("node_modules/.package-lock.json");
    let changed = |path: PathBuf| path.metadata().and_then(|file| file.modified()).ok();
    if changed(modules) > changed(folder().join("package-lock.json")) {
        return Ok(());
    }
    show(npm().args(["ci", "--no-audit", "--no-fund"]))
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../web")
}

fn npm() -> Command {
    let mut npm = Command::new("npm");
    npm.current_dir(folder());
    npm
}

/// Why the web console cannot be built here, and what would help.
pub fn node_problem() -> Option<String> {
    let (major, minor) = NODE_OLDEST;
    let remedy = format!("the web console needs Node.js {major}.{minor} or newer, with npm");
    let Ok(version) = ask(&mut command("node", &["--version"])) else {
        return Some(remedy);
    };
    if ask(&mut command("npm", &["--version"])).is_err() {
        return Some(remedy);
    }
    let fits = parse(&version).is_some_and(|version| version >= NODE_OLDEST);
    (!fits).then(|| format!("{remedy}; this is {}", version.trim()))
}

/// The first two numbers of "v20.19.1".
fn parse(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.trim().strip_prefix('v')?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_node_are_compared_by_their_numbers() {
        assert_eq!(parse("v20.19.1\n"), Some((20, 19)));
        assert!(parse("v9.2.0") < Some(NODE_OLDEST));
        assert_eq!(parse("20"), None);
    }
}
