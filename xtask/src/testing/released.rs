//! The programs of the released version, from which a test upgrades a cluster: in `<target>/released/bin`, unless
//! `$DROVER_RELEASED` names another folder.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Outcome;
use crate::artifacts::target_dir;
use crate::tool::{cargo, command, git, show};

const COMMIT: &str = "3565a7c";
/// Names a tar archive with the programs in `bin/`.
const ARCHIVE_VAR: &str = "DROVER_RELEASED_ARCHIVE";
/// In the release's target folder. The last one says that all are there.
const PROGRAMS: [&str; 4] = [
    "debug/drover-controller",
    "debug/drover-agent",
    "debug/drover-vmm",
    "guest/probe",
];

/// Where they belong, if they are missing.
fn missing() -> Outcome<Option<PathBuf>> {
    let folder = target_dir()?.join("released");
    if std::env::var_os("DROVER_RELEASED").is_some() || folder.join("bin/probe").exists() {
        return Ok(None);
    }
    fs::create_dir_all(folder.join("bin")).map_err(|error| format!("{}: {error}", folder.display()))?;
    Ok(Some(folder))
}

fn extract(archive: &Path, folder: &Path) -> Outcome<()> {
    show(command("tar", &["-xf"]).arg(archive).arg("-C").arg(folder))
}

/// Unpacks them if there is an archive, or else builds them from their commit, once.
pub fn provide() -> Outcome<()> {
    let Some(folder) = missing()? else { return Ok(()) };
    if let Some(archive) = std::env::var_os(ARCHIVE_VAR) {
        return extract(Path::new(&archive), &folder);
    }
    let (archive, source) = (folder.join("source.tar"), folder.join("source"));
    show(git(&["archive", "--prefix=source/", COMMIT, "-o"]).arg(&archive))?;
    extract(&archive, &folder)?;
    for what in [
        "-p drover-controller -p drover-node-agent -p drover-vmm",
        "-p drover-probe --profile guest",
    ] {
        show(
            cargo()
                .current_dir(&source)
                .args(["build", "--locked", "--target-dir", "target"])
                .args(what.split(' ')),
        )
        .map_err(|why| format!("{why}\nThat version builds on Debian 12, with libclang-dev."))?;
    }
    let built = PROGRAMS.map(|program| source.join("target").join(program));
    show(command("cp", &["-t"]).arg(folder.join("bin")).args(built))
}
