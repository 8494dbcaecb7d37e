//! `cargo xtask docs --screenshots`: retakes the pictures of the web console, on a temporary cluster like the demo's.
//!
//! `controller/web/tests/screenshot.spec.ts` starts the guests and writes the files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use drover_capabilities::Capability;
use serde_json::Value;

use crate::artifacts::{Plain, build_plain, build_probe, target_dir};
use crate::demo::{Cluster, EMULATION_NOTE, START_TIMEOUT, stock_kernel_problem};
use crate::setup::{Need, kvm_problem, prepare};
use crate::tool::{ROOT, ask, command, show};
use crate::{Outcome, web};

/// The guest with a screen.
const ISO: &str = "memtest.iso";

/// Retakes all pictures. `binaries` is a folder with `ctl` and the daemons; `None`: they are built as for the demo.
pub fn retake(binaries: Option<&str>) -> Outcome<()> {
    let given = binaries.map(ctl_in).transpose()?;
    prepare(Need::Screenshots)?;
    if let Some(why) = [Capability::NewNode, Capability::Chromium]
        .into_iter()
        .find_map(Capability::missing)
    {
        return Err(format!("cannot take screenshots: {why}"));
    }
    let target = target_dir()?;
    let plain = match given {
        Some(ctl) => Plain {
            ctl,
            probe: build_probe(&target)?,
        },
        None => build_plain(false)?,
    };
    web::install_all()?;
    let mut build_iso = command(format!("{ROOT}/chaos-tests/firmware/guests/build.sh"), &[ISO]);
    let iso = ask(build_iso.env("CARGO_TARGET_DIR", &target))?;

    let began = SystemTime::now();
    let cluster = Cluster::temporary(plain)?;
    let emulated = cluster.up(kvm_problem().or_else(stock_kernel_problem).is_some(), false)?;
    let image = format!("{ISO}={}", iso.trim());
    let status = cluster.json(&[
        "dev",
        "up",
        "--no-linux",
        "--image",
        &image,
        "--timeout",
        START_TIMEOUT,
    ])?;
    run_browser(&status, iso.trim())?;
    drop(cluster);

    check_written(&Path::new(ROOT).join("docs/images"), began)?;
    if emulated {
        println!("{EMULATION_NOTE}");
    }
    println!("ok: the screenshots in docs/images are new");
    Ok(())
}

fn ctl_in(folder: &str) -> Outcome<PathBuf> {
    fs::canonicalize(Path::new(folder).join("ctl"))
        .map_err(|error| format!("--binaries {folder:?}: {error}; name a folder with ctl and the daemons"))
}

/// `status` is the JSON output of `ctl dev up`.
fn run_browser(status: &Value, iso: &str) -> Outcome<()> {
    // The kernel ends Playwright if this process is killed.
    let mut playwright = command(
        "setpriv",
        &["--pdeathsig", "TERM", "node_modules/.bin/playwright"],
    );
    web::keep_playwright_cache(&mut playwright)
        .args(["test", "--project=screenshot"])
        .current_dir(Path::new(ROOT).join("controller/web"));
    for (name, pointer) in [
        ("DROVER_URL", "/api"),
        ("DROVER_USER", "/login/user"),
        ("DROVER_PASSWORD", "/login/password"),
        ("DROVER_DEV_DIR", "/dir"),
    ] {
        let value = status.pointer(pointer).and_then(Value::as_str);
        let value =
            value.ok_or_else(|| format!("`ctl dev up` reports no {pointer}; see its warnings above"))?;
        playwright.env(name, value);
    }
    show(playwright.env("DROVER_ISO", iso))
}

/// Fails if a PNG file in `folder` was last written before `began`.
fn check_written(folder: &Path, began: SystemTime) -> Outcome<()> {
    let failed = |error| format!("{}: {error}", folder.display());
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let written = fs::metadata(&path)
            .and_then(|file| file.modified())
            .map_err(failed)?;
        if written < began && path.extension().is_some_and(|extension| extension == "png") {
            return Err(format!(
                "{} was not retaken: add it to controller/web/tests/screenshot.spec.ts, or delete it",
                path.display()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_screenshot_that_was_not_retaken_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (name, seconds) in [("chart.svg", 10), ("page.png", 30)] {
            let file = fs::File::create(folder.path().join(name)).unwrap();
            file.set_modified(at(seconds)).unwrap();
        }
        assert_eq!(check_written(folder.path(), at(20)), Ok(()));
        let why = check_written(folder.path(), at(40)).unwrap_err();
        assert!(why.contains("page.png was not retaken"), "{why}");
    }
}
