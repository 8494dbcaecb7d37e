//! `cargo xtask dist --verify`: the packages bring all that they need to a minimal Debian.

use std::path::{Path, PathBuf};

use super::{PROGRAMS, UPDATE_PROGRAM};
use crate::Outcome;
use crate::setup::debian_mirror;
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
         systemd-analyze verify --man=no drover-update.socket drover-update@1.service; \
         /{UPDATE_PROGRAM} check | grep -x drover_packages=0; \
         apt-get install -y --reinstall /tmp/drover-*.deb; \
         apt-get purge -y drover-agent drover-backup drover-controller drover-ctl; \
         test ! -e /{UPDATE_PROGRAM}; test ! -e /var/lib/drover-update; \
         for program in {programs}; do test ! -e /usr/bin/$program; done"
    );
    // Without a mirror, mmdebstrap takes its default.
    let mirror = debian_mirror();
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
