//! Checks the system's RocksDB, so that a missing or old library gives an error with the package name, not a link
//! error.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The oldest release that the store was tested with: Debian 12's.
const OLDEST: (u32, u32) = (7, 8);

/// The file name that the linker searches for.
const LIBRARY: &str = "librocksdb.so";

const PACKAGES: &str = "librocksdb-dev (Debian, Ubuntu), rocksdb-devel (Fedora) or rocksdb (Arch)";

/// The function that `src/stub.rs` defines if the library lacks it.
const STUB: &str = "rocksdb_write_buffer_manager_destroy";

pub fn check() -> Result<(), String> {
    let library = find().ok_or_else(|| format!("RocksDB's library is missing: install {PACKAGES}."))?;
    let unreadable = |error| format!("cannot read {}: {error}", library.display());
    let file = library.canonicalize().map_err(unreadable)?;
    // A binary depends on the RocksDB release that it was linked with, so relink when the library changes.
    println!("cargo::rerun-if-changed={}", library.display());
    println!("cargo::rerun-if-changed={}", file.display());
    if let Some((major, minor)) = version(&file)
        && (major, minor) < OLDEST
    {
        return Err(format!(
            "{} is RocksDB {major}.{minor}, and {}.{} is the oldest that Drover runs with: install a newer {PACKAGES}.",
            file.display(),
            OLDEST.0,
            OLDEST.1
        ));
    }
    // A library contains the name of every function that it exports, so the stub cannot replace a real one.
    let content = fs::read(&file).map_err(unreadable)?;
    if !String::from_utf8_lossy(&content).contains(STUB) {
        println!("cargo::rustc-cfg=rocksdb_needs_stub");
    }
    Ok(())
}

/// Searches in the linker's order: `ROCKSDB_LIB_DIR`, then the default folders.
fn find() -> Option<PathBuf> {
    let given = env::var_os("ROCKSDB_LIB_DIR").map(|folder| Path::new(&folder).join(LIBRARY));
    given.filter(|library| library.exists()).or_else(|| {
        let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
        let answer = Command::new(linker)
            .arg(format!("-print-file-name={LIBRARY}"))
            .output()
            .ok()?;
        // The compiler prints the bare name if no folder has the file.
        let path = PathBuf::from(String::from_utf8_lossy(&answer.stdout).trim());
        path.is_absolute().then_some(path)
    })
}

/// The release in the name of the file, as in `librocksdb.so.7.8.3`.
fn version(file: &Path) -> Option<(u32, u32)> {
    let name = file.file_name()?.to_str()?;
    let mut numbers = name.strip_prefix(LIBRARY)?.strip_prefix('.')?.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}
