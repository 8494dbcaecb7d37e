//! `cargo xtask dist`: the Debian packages. Their descriptions and scripts are in `deploy/debian`.
//!
//! Packages install on the release that built them and on later ones. Of the libraries only RocksDB changes its name with
//! each release, so the controller's package has a copy. An upgrade of the system then also leaves the format of the data alone.

mod notices;
mod tree;
mod verify;

use std::path::{Path, PathBuf};

use self::notices::Dependencies;
use self::tree::{Tree, copy, read};
use crate::setup::{self, Need};
use crate::tool::{ask, command, succeeds};
use crate::{Outcome, artifacts, web};

const USAGE: &str = "usage: cargo xtask dist [--binaries DIR] [--out DIR] [--revision N] [--verify]";
const PROGRAMS: [&str; 5] = [
    "ctl",
    "drover-controller",
    "drover-agent",
    "drover-vmm",
    "drover-backup",
];
/// The crates of each package's programs.
const CTL_CRATES: &[&str] = &["drover-ctl", "drover-probe"];
const CONTROLLER_CRATES: &[&str] = &["drover-controller"];
const AGENT_CRATES: &[&str] = &["drover-node-agent", "drover-vmm"];
const BACKUP_CRATES: &[&str] = &["drover-backup"];
/// The controller and its RocksDB; `deploy/debian/controller.sh` has the same.
const PRIVATE_DIR: &str = "usr/lib/drover";
/// The update program; `deploy/systemd/drover-update@.service` has the same path.
const UPDATE_PROGRAM: &str = "usr/lib/drover/update-apt";
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/ctl"),
    ("zsh", "usr/share/zsh/vendor-completions/_ctl"),
    ("fish", "usr/share/fish/vendor_completions.d/ctl.fish"),
];

#[derive(Debug, Default)]
struct Options {
    binaries: Option<PathBuf>,
    out: Option<PathBuf>,
    revision: Option<u32>,
    verify: bool,
}

impl Options {
    fn parse(words: &[&str]) -> Outcome<Self> {
        let folder = |option: &str, path: &str| {
            std::path::absolute(path).map_err(|error| format!("{option} {path:?}: {error}; name a folder"))
        };
        let (flags, pairs): (Vec<&str>, Vec<&str>) = words.iter().partition(|word| **word == "--verify");
        let mut options = Self {
            verify: !flags.is_empty(),
            ..Self::default()
        };
        for pair in pairs.chunks(2) {
            match *pair {
                [option @ "--binaries", path] => options.binaries = Some(folder(option, path)?),
                [option @ "--out", path] => options.out = Some(folder(option, path)?),
                ["--revision", text] => {
                    let wrong = |_| format!("--revision {text:?}: expected a whole number, such as 2");
                    options.revision = Some(text.parse().map_err(wrong)?);
                }
                _ => {
                    return Err(format!(
                        "{:?} is not an option with its value\n{USAGE}",
                        pair.join(" ")
                    ));
                }
            }
        }
        if let Some(folder) = &options.binaries
            && let Some(missing) = PROGRAMS.iter().find(|name| !folder.join(name).is_file())
        {
            let (folder, all) = (folder.display(), PROGRAMS.join(", "));
            return Err(format!(
                "--binaries {folder}: {missing} is missing; name a folder with {all}"
            ));
        }
        Ok(options)
    }
}

/// Makes the four packages and prints their paths.
pub fn run(words: &[&str]) -> Outcome<()> {
    let options = Options::parse(words)?;
    if options.verify {
        verify::check_tool()?;
    }
    if options.binaries.is_none() {
        setup::prepare(Need::Packages)?;
    }
    ask(&mut command("dpkg-shlibdeps", &["--version"]))
        .map_err(|why| format!("{why}\nMake packages on Debian or Ubuntu, with dpkg-dev installed."))?;
    let binaries = match options.binaries {
        Some(folder) => folder,
        None => web::build().and_then(|()| artifacts::build_installed(false))?,
    };
    check_console(&binaries.join("drover-controller"))?;
    let probe = match binaries.join("probe") {
        given if given.is_file() => given,
        _ => artifacts::build_probe(&artifacts::target_dir()?)?,
    };
    let out = match options.out {
        Some(folder) => folder,
        None => artifacts::target_dir()?.join("dist"),
    };
    // For dpkg, `~` sorts a pre-release before its release.
    let release = env!("CARGO_PKG_VERSION").replace('-', "~");
    let version = format!("{release}-{}", options.revision.unwrap_or(1));
    let dependencies = Dependencies::of_workspace()?;
    let mut packages = Vec::new();
    for (tree, crates) in [
        (ctl(&out, &binaries, &probe)?, CTL_CRATES),
        (controller(&out, &binaries)?, CONTROLLER_CRATES),
        (agent(&out, &binaries)?, AGENT_CRATES),
        (backup(&out, &binaries)?, BACKUP_CRATES),
    ] {
        tree.notice("crates", &dependencies.notices(crates)?)?;
        let package = tree.pack(&version)?;
        println!("{}", package.display());
        packages.push(package);
    }
    if options.verify {
        verify::run(&out, &packages)?;
    }
    Ok(())
}

/// Rejects a controller without the web console. A controller contains the names of the files that it embeds.
fn check_console(controller: &Path) -> Outcome<()> {
    if succeeds(command("grep", &["-qF", "index.html.br"]).arg(controller)) {
        return Ok(());
    }
    Err(format!(
        "{} has no web console; build it with DROVER_BUILD_CONSOLE=1",
        controller.display()
    ))
}

/// A file of the repository.
fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn ctl(out: &Path, binaries: &Path, probe: &Path) -> Outcome<Tree> {
    let mut tree = Tree::new(out, "drover-ctl")?;
    let ctl = binaries.join("ctl");
    tree.binary(&ctl, "usr/bin/ctl")?;
    copy(probe, &tree.place("usr/share/drover/probe")?)?;
    for (shell, file) in COMPLETIONS {
        tree.write(file, &ask(&mut command(&ctl, &["completion", shell]))?)?;
    }
    ask(command(&ctl, &["man"]).arg(tree.folder("usr/share/man/man1")?))?;
    for (folder, page) in [
        ("deploy", "INSTALL.md"),
        ("deploy", "proxies/haproxy.cfg"),
        ("deploy", "proxies/nginx.conf"),
        ("docs/getting-started", "quickstart.md"),
        ("docs/reference", "configuration.md"),
    ] {
        tree.add(
            &format!("{folder}/{page}"),
            &format!("usr/share/doc/drover/{page}"),
        )?;
    }
    // The manual's upgrade steps refer to it.
    tree.add("CHANGELOG.md", "usr/share/doc/drover/CHANGELOG.md")?;
    // Alerts name their runbooks by these paths.
    let manual = tree.folder("usr/share/doc/drover")?;
    ask(command("cp", &["-R"]).arg(source("docs")).arg(manual))?;
    Ok(tree)
}

fn controller(out: &Path, binaries: &Path) -> Outcome<Tree> {
    let mut tree = daemon(out, "controller", &["drover-controller"])?;
    let program = binaries.join("drover-controller");
    tree.binary(&program, &format!("{PRIVATE_DIR}/drover-controller"))?;
    tree.script(
        "usr/bin/drover-controller",
        &read(&source("deploy/debian/controller.sh"))?,
    )?;
    if let Some((name, library)) = rocksdb(&ask(&mut command("ldd", &[&program]))?)? {
        tree.binary(Path::new(library), &format!("{PRIVATE_DIR}/{name}"))?;
        tree.notice(
            "rocksdb",
            &read(Path::new("/usr/share/doc/librocksdb-dev/copyright"))?,
        )?;
    }
    tree.notice("console", &notices::of_console()?)?;
    Ok(tree)
}

fn agent(out: &Path, binaries: &Path) -> Outcome<Tree> {
    let mut tree = daemon(out, "agent", &["drover-agent", "drover-leave"])?;
    for program in ["drover-agent", "drover-vmm"] {
        tree.binary(&binaries.join(program), &format!("usr/bin/{program}"))?;
    }
    // These units are not enabled: the agent's unit starts the socket.
    for unit in ["drover-update.socket", "drover-update@.service"] {
        tree.add(
            &format!("deploy/systemd/{unit}"),
            &format!("usr/lib/systemd/system/{unit}"),
        )?;
    }
    tree.script(UPDATE_PROGRAM, &read(&source("deploy/update/apt.sh"))?)?;
    tree.add("deploy/man/drover-vmm.8", "usr/share/man/man8/drover-vmm.8")?;
    tree.add(
        "deploy/debian/userfaultfd.rules",
        "usr/lib/udev/rules.d/60-drover-userfaultfd.rules",
    )?;
    tree.add(
        "deploy/debian/tmpfiles.conf",
        "usr/lib/tmpfiles.d/drover-agent.conf",
    )?;
    tree.add(
        "deploy/debian/hardware.conf",
        "usr/lib/tmpfiles.d/drover-hardware.conf",
    )?;
    tree.add(
        "deploy/debian/devices.link",
        "usr/lib/systemd/network/60-drover.link",
    )?;
    Ok(tree)
}

fn backup(out: &Path, binaries: &Path) -> Outcome<Tree> {
    let mut tree = Tree::new(out, "drover-backup")?;
    tree.binary(&binaries.join("drover-backup"), "usr/bin/drover-backup")?;
    tree.add("deploy/man/drover-backup.8", "usr/share/man/man8/drover-backup.8")?;
    // A daemon can write below this folder only if it exists when the daemon starts.
    tree.folder("var/lib/drover/backups")?;
    Ok(tree)
}

/// What the packages of both daemons have.
fn daemon(out: &Path, name: &str, units: &[&str]) -> Outcome<Tree> {
    let package = format!("drover-{name}");
    let tree = Tree::new(out, &package)?;
    for unit in units {
        tree.add(
            &format!("deploy/systemd/{unit}.service"),
            &format!("usr/lib/systemd/system/{unit}.service"),
        )?;
    }
    tree.add(
        "deploy/debian/sysusers.conf",
        &format!("usr/lib/sysusers.d/{package}.conf"),
    )?;
    tree.add(
        &format!("deploy/man/{package}.8"),
        &format!("usr/share/man/man8/{package}.8"),
    )?;
    for script in ["postinst", "prerm", "postrm"] {
        let text = read(&source("deploy/debian").join(script))?;
        let text = text
            .replace("@DAEMON@", name)
            .replace("@UNITS@", &units.join(" "));
        tree.script(&format!("DEBIAN/{script}"), &text)?;
    }
    Ok(tree)
}

/// RocksDB's name and path in the output of `ldd`; `None` if it is compiled into the program.
fn rocksdb(libraries: &str) -> Outcome<Option<(&str, &str)>> {
    let mut libraries = libraries
        .lines()
        .filter_map(|line| line.trim().split_once(" => "));
    let Some((name, place)) = libraries.find(|(name, _)| name.starts_with("librocksdb.")) else {
        return Ok(None);
    };
    match place.rsplit_once(" (") {
        Some((path, _)) => Ok(Some((name, path))),
        None => Err(format!(
            "drover-controller needs {name}, which is not here; make the packages where it was built"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_options_are_refused_before_anything_is_built() {
        for (words, expected) in [
            (&["--out"][..], "\"--out\" is not an option with its value"),
            (&["--out", ""], "name a folder"),
            (&["--verify", "--revision", "new"], "--revision \"new\""),
            (&["--binaries", env!("CARGO_MANIFEST_DIR")], "ctl is missing"),
        ] {
            let why = Options::parse(words).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }

    #[test]
    fn controller_without_console_is_rejected() {
        let why = check_console(&source("Cargo.toml")).unwrap_err();
        assert!(why.contains("has no web console"), "{why}");
    }

    #[test]
    fn rocksdb_is_found_or_compiled_in_or_missing() {
        let found = rocksdb("\tlibrocksdb.so.7.8 => /a b/librocksdb.so.7.8 (0x7f00)\n");
        assert_eq!(found, Ok(Some(("librocksdb.so.7.8", "/a b/librocksdb.so.7.8"))));
        assert_eq!(rocksdb("\tlibc.so.6 => /lib/libc.so.6 (0x7f00)\n"), Ok(None));
        assert!(rocksdb("\tlibrocksdb.so.9.10 => not found\n").is_err());
    }
}
