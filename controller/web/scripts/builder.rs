//! Builds the web console outside its source folder. `controller/build.rs` and `xtask` both include this module.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

/// The files and folders in `controller/web/` that the build reads.
pub const SOURCES: [&str; 9] = [
    ".npmrc",
    "index.html",
    "package-lock.json",
    "package.json",
    "public",
    "scripts",
    "src",
    "tsconfig.json",
    "vite.config.ts",
];

/// Major and minor version of the oldest supported Node.js, which Ubuntu 24.04 ships.
const OLDEST_NODE: (u32, u32) = (18, 19);

/// File contents by relative path.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Builds a copy of `sources` in the folder `scratch` and returns the console's files.
pub fn build(sources: &Files, scratch: &Path) -> Result<Files, String> {
    check_node(
        run(Command::new("node").arg("--version")).ok().as_deref(),
        run(Command::new("npm").arg("--version")).is_ok(),
    )?;
    let _ = fs::remove_dir_all(scratch);
    write(sources, scratch)?;
    let npm = |arguments: &[&str]| run(Command::new("npm").args(arguments).current_dir(scratch));
    npm(&["ci", "--omit=dev", "--ignore-scripts", "--prefer-offline"])
        .map_err(|why| format!("npm cannot install the web console's packages; check the network\n{why}"))?;
    npm(&["run", "build"]).map_err(|why| format!("the web console does not build\n{why}"))?;
    let console = read(&scratch.join("dist"));
    let _ = fs::remove_dir_all(scratch);
    console
}

/// Rejects a missing or old Node.js, and a missing npm. `version` is the output of `node --version`.
pub fn check_node(version: Option<&str>, has_npm: bool) -> Result<(), String> {
    let problem = match version {
        None => "node was not found".to_owned(),
        Some(version) if parse_version(version) < Some(OLDEST_NODE) => {
            format!("this is Node.js {}", version.trim())
        }
        Some(_) if !has_npm => "npm was not found".to_owned(),
        Some(_) => return Ok(()),
    };
    let (major, minor) = OLDEST_NODE;
    Err(format!(
        "the web console needs Node.js {major}.{minor} or newer and npm, but {problem}; \
         on Debian and Ubuntu, run `apt install nodejs npm`"
    ))
}

/// The first two numbers of a version such as "v20.19.1".
fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.trim().strip_prefix('v')?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns the command's standard output. On failure, the error contains both of its outputs.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text + &String::from_utf8_lossy(&output.stderr))
    }
}

/// Reads the [`SOURCES`] in the folder `web`.
pub fn read_sources(web: &Path) -> Result<Files, String> {
    let mut files = Files::new();
    for name in SOURCES {
        collect(web, Path::new(name), &mut files).map_err(failed_at(&web.join(name)))?;
    }
    Ok(files)
}

/// Reads all files below `folder`. A missing folder counts as empty.
pub fn read(folder: &Path) -> Result<Files, String> {
    let mut files = Files::new();
    if folder.exists() {
        collect(folder, Path::new(""), &mut files).map_err(failed_at(folder))?;
    }
    Ok(files)
}

fn collect(root: &Path, name: &Path, files: &mut Files) -> io::Result<()> {
    let path = root.join(name);
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            collect(root, &name.join(entry?.file_name()), files)?;
        }
    } else {
        files.insert(name.to_string_lossy().into_owned(), fs::read(path)?);
    }
    Ok(())
}

/// Makes `folder` contain exactly `files`. Unchanged files keep their modification times, so Cargo does not rebuild.
pub fn write(files: &Files, folder: &Path) -> Result<(), String> {
    let old = read(folder)?;
    for name in old.keys().filter(|name| !files.contains_key(*name)) {
        let path = folder.join(name);
        fs::remove_file(&path).map_err(failed_at(&path))?;
    }
    for (name, content) in files {
        if old.get(name) != Some(content) {
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap_or(folder))
                .and_then(|()| fs::write(&path, content))
                .map_err(failed_at(&path))?;
        }
    }
    Ok(())
}

/// Adds the path to an I/O error.
pub fn failed_at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
