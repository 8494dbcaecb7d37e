//! Embeds the web console in the controller.
//!
//! By default the files come from `controller/web/dist`, and npm is not needed. With `DROVER_BUILD_CONSOLE=1`, which is meant for
//! `cargo install`, this script builds the console itself, in `OUT_DIR`.

#[path = "web/scripts/builder.rs"]
mod builder;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;
use std::{env, fs};

use builder::Files;

const BUILD_CONSOLE: &str = "DROVER_BUILD_CONSOLE";
/// The console's source folder, relative to the package. An absolute path would be wrong for a second checkout that shares
/// the target folder.
const WEB: &str = "web";

fn main() -> ExitCode {
    match embed() {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::FAILURE
        }
    }
}

fn embed() -> Result<(), String> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    println!("cargo::rerun-if-env-changed={BUILD_CONSOLE}");
    let files = if env::var_os(BUILD_CONSOLE).is_some_and(|value| !value.is_empty() && value != "0") {
        build_console(&out.join("scratch"))?
    } else {
        read_dist()?
    };
    builder::write(&files, &out.join("console"))?;
    let mut code = "static FILES: &[(&str, &[u8])] = &[\n".to_owned();
    for name in files.keys() {
        code += &format!(
            "    ({name:?}, include_bytes!({:?})),\n",
            format!("console/{name}")
        );
    }
    code += "];\n";
    let path = out.join("web_console.rs");
    fs::write(&path, code).map_err(builder::failed_at(&path))
}

fn build_console(scratch: &Path) -> Result<Files, String> {
    for name in builder::SOURCES {
        println!("cargo::rerun-if-changed={WEB}/{name}");
    }
    builder::build(&builder::read_sources(Path::new(WEB))?, scratch)
}

fn read_dist() -> Result<Files, String> {
    let dist = Path::new(WEB).join("dist");
    // Cargo reruns this script, and recompiles the controller, if the folder is missing or newer than the last run.
    if fs::create_dir(&dist).is_ok() {
        let _ = fs::File::open(&dist).and_then(|folder| folder.set_modified(SystemTime::UNIX_EPOCH));
    }
    println!("cargo::rerun-if-changed={}", dist.display());
    let files = builder::read(&dist)?;
    if files.contains_key("index.html") {
        return Ok(files);
    }
    println!(
        "cargo::warning=controller/web/dist is empty, so this controller has no web console; \
         to include it, install Node.js and npm and build again with {BUILD_CONSOLE}=1"
    );
    Ok(Files::new())
}
