//! Compiles RocksDB from the sources in `librocksdb-sys`.
//!
//! That crate does so only if `ROCKSDB_LIB_DIR` is unset or `ROCKSDB_COMPILE` is set. `.cargo/config.toml` sets the first,
//! and a feature cannot change another crate's environment. Snappy and LZ4 are compiled by their crates in any case.

use std::path::PathBuf;
use std::{env, fs};

/// RocksDB's settings for Linux on x86-64. Compare them with the build script of `librocksdb-sys` when upgrading it.
const DEFINES: [&str; 12] = [
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "LZ4",
    "NDEBUG",
    "OS_LINUX",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_RANGESYNC_PRESENT",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
    "SNAPPY",
];

/// Include paths, relative to the folder of `librocksdb-sys`.
const INCLUDES: [&str; 5] = [
    "rocksdb/include",
    "rocksdb",
    "rocksdb/third-party/gtest-1.8.1/fused-src",
    "snappy",
    ".",
];

pub fn compile() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let forced =
        env::var("ROCKSDB_COMPILE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if forced || env::var("ROCKSDB_LIB_DIR").is_err() {
        // librocksdb-sys has already compiled RocksDB.
        return;
    }
    let root = folder("DEP_ROCKSDB_CARGO_MANIFEST_DIR");
    let list =
        fs::read_to_string(root.join("rocksdb_lib_sources.txt")).expect("librocksdb-sys lists its sources");
    let sources = list.split_whitespace().map(|file| match file {
        // RocksDB's makefile generates this file; the crate has a copy.
        "util/build_version.cc" => root.join("build_version.cc"),
        _ => root.join("rocksdb").join(file),
    });
    let mut build = cc::Build::new();
    for name in DEFINES {
        build.define(name, None);
    }
    build
        .cpp(true)
        .std("c++20")
        .warnings(false)
        .flag("-include")
        .flag("cstdint")
        .includes(INCLUDES.map(|include| root.join(include)))
        .include(folder("DEP_LZ4_INCLUDE"))
        .files(sources)
        // Link the whole archive, because the linker reads it before the `rocksdb` crate that uses its symbols.
        .link_lib_modifier("+whole-archive")
        // Avoid the name `rocksdb`, which could select the system's archive.
        .compile("rocksdb_bundled");
    // librocksdb-sys still asks the linker for a library named `rocksdb`.
    fs::write(folder("OUT_DIR").join("librocksdb.a"), "!<arch>\n").expect("OUT_DIR is writable");
}

/// A folder that Cargo or the build script of a dependency has reported.
fn folder(variable: &str) -> PathBuf {
    env::var_os(variable)
        .unwrap_or_else(|| panic!("{variable} is not set"))
        .into()
}
