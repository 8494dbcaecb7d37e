//! `cargo xtask dist --verify`: the packages bring all that they need to a minimal Debian.

use std::path::{Path, PathBuf};

use super::PROGRAMS;
use crate::Outcome;
use crate::tool::{ask, command, show};

/// Debian 12 and 13.
const RELEASES: [&str; 2] = ["bookworm", "trixie"];

/// Fails before the packages are built if they could not be verified.
pub fn check_tool() -> Outcome<()> {
    ask(&mut command("mmdebstrap", &["--version"]))
        .map(drop)
        .map_err(|why| format!("{why}\n--verify needs it: apt install mmdebstrap"))
}

/// Installs, runs and removes `packages`, which are in the folder `out`, on each release.
pub fn run(out: &Path, packages: &[PathBuf]) -> Outcome<()> {
    let names = packages.iter().filter_map(|path| path.file_name()?.to_str());
    let names = names.collect::<Vec<_>>().join(" ");
    let programs = PROGRAMS.join(" ");
    let script = format!(
        "apt-get install -y --no-install-recommends /tmp/drover-*.deb; \
         for program in {programs}; do $program --version; done; \
         apt-get purge -y drover-agent drover-controller drover-ctl; \
         for program in {programs}; do test ! -e /usr/bin/$program; done"
    );
    let mirror = mirror();
    for release in RELEASES {
        let mut tool = command("mmdebstrap", &["--variant=minbase", "--format=null"]);
        tool.arg(format!("--customize-hook=copy-in {names} /tmp"))
            .arg(format!("--customize-hook=chroot \"$1\" sh -exc '{script}'"))
            .args([release, "/dev/null"])
            .args(&mirror)
            .current_dir(out);
        show(&mut tool)?;
        eprintln!("{release}: installed, run and removed");
    }
    Ok(())
}

/// This machine's mirror of Debian; without one, mmdebstrap takes its default.
fn mirror() -> Option<String> {
    let words = ["indextargets", "--format", "$(REPO_URI)", "Label: Debian"];
    let mirrors = ask(&mut command("apt-get", &words)).ok()?;
    mirrors
        .lines()
        .find(|uri| uri.starts_with("http"))
        .map(str::to_owned)
}
