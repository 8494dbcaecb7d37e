//! The web console: its build, which the controller embeds, and the packages for its checks and tests.

#[path = "../../controller/web/scripts/builder.rs"]
mod builder;

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use self::builder::{Files, failed_at};
use crate::tool::ask;
use crate::{Outcome, artifacts};

/// Writes `controller/web/dist`, which the next build of the controller embeds. Does nothing if it is up to date.
pub fn build() -> Outcome<()> {
    static BUILDING: Mutex<()> = Mutex::new(());
    let _guard = BUILDING.lock().unwrap_or_else(PoisonError::into_inner);
    let state = artifacts::target_dir()?.join("web");
    let sources = builder::read_sources(&folder())?;
    update(&sources, &folder().join("dist"), &state.join("stamp"), || {
        eprintln!("Building the web console");
        builder::build(&sources, &state.join("scratch"))
    })
}

/// Fills `dist` with the result of `build`, unless `stamp` records that its files were built from `sources`.
fn update(sources: &Files, dist: &Path, stamp: &Path, build: impl FnOnce() -> Outcome<Files>) -> Outcome<()> {
    if is_stamped(stamp, (sources, builder::read(dist)?)) {
        return Ok(());
    }
    let console = build()?;
    builder::write(&console, dist)?;
    write_stamp(stamp, (sources, console))
}

/// Installs all packages of the lock file in `controller/web/node_modules`, including the development ones, unless they are there.
pub fn install_all() -> Outcome<()> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    let _guard = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    let lock_file = folder().join("package-lock.json");
    let packages = fs::read(&lock_file).map_err(failed_at(&lock_file))?;
    // Any `npm ci` empties the folder, so the stamp does not outlive the packages.
    let stamp = folder().join("node_modules/.all-installed");
    if is_stamped(&stamp, &packages) {
        return Ok(());
    }
    eprintln!("Installing the web console's development packages");
    ask(npm().args(["ci", "--include=dev", "--prefer-offline"]))?;
    write_stamp(&stamp, &packages)
}

/// npm in the folder `controller/web/`.
pub fn npm() -> Command {
    let mut npm = Command::new("npm");
    keep_playwright_cache(npm.current_dir(folder()));
    npm
}

/// Makes Playwright keep its compiled tests among the packages. By default it leaves them in the temporary folder.
pub fn keep_playwright_cache(command: &mut Command) -> &mut Command {
    command.env(
        "PWTEST_CACHE_DIR",
        folder().join("node_modules/.cache/playwright"),
    )
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../controller/web")
}

fn is_stamped(stamp: &Path, content: impl Hash) -> bool {
    fs::read_to_string(stamp).is_ok_and(|recorded| recorded == digest(content))
}

fn write_stamp(stamp: &Path, content: impl Hash) -> Outcome<()> {
    stamp
        .parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(stamp, digest(content)))
        .map_err(failed_at(stamp))
}

fn digest(content: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{:016x}\n", hasher.finish())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn scratch(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("xtask-web-{name}-{}", std::process::id()))
    }

    fn files(entries: &[(&str, &str)]) -> Files {
        let owned = |&(name, text): &(&str, &str)| (name.to_owned(), text.into());
        entries.iter().map(owned).collect()
    }

    #[test]
    fn node_18_19_and_newer_are_accepted() {
        for version in ["v18.19.1\n", "v20.0.0", "v100.1.0"] {
            assert_eq!(builder::check_node(Some(version), true), Ok(()));
        }
    }

    #[test]
    fn unsuitable_node_is_rejected_with_a_remedy() {
        for (version, has_npm, expected) in [
            (None, false, "node was not found"),
            (Some("v18.9.0\n"), true, "this is Node.js v18.9.0;"),
            (Some("v20.19.1"), false, "npm was not found"),
        ] {
            let why = builder::check_node(version, has_npm).unwrap_err();
            assert!(why.contains(expected) && why.contains("apt install"), "{why}");
        }
    }

    #[test]
    fn console_is_rebuilt_only_after_a_change() {
        let root = scratch("update");
        let (dist, stamp) = (root.join("dist"), root.join("web/stamp"));
        let rebuilds = |source| {
            let mut built = false;
            let build = || {
                built = true;
                Ok(files(&[("index.html", "page")]))
            };
            update(&files(&[("main.tsx", source)]), &dist, &stamp, build).unwrap();
            built
        };
        assert!(rebuilds("first"));
        assert!(!rebuilds("first"));
        assert!(rebuilds("second"));
        fs::remove_dir_all(&dist).unwrap();
        assert!(rebuilds("second"));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn writing_keeps_unchanged_files_and_removes_stale_ones() {
        let dist = scratch("write");
        let icon = dist.join("icon.svg");
        builder::write(&files(&[("icon.svg", "icon"), ("assets/a.js", "a")]), &dist).unwrap();
        let long_ago = SystemTime::UNIX_EPOCH;
        fs::File::open(&icon).unwrap().set_modified(long_ago).unwrap();
        let new = files(&[("icon.svg", "icon"), ("assets/b.js", "b")]);
        builder::write(&new, &dist).unwrap();
        assert_eq!(builder::read(&dist), Ok(new));
        assert_eq!(icon.metadata().unwrap().modified().unwrap(), long_ago);
        fs::remove_dir_all(dist).unwrap();
    }
}
