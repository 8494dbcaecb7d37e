//! Fails if `librocksdb-sys` would compile RocksDB although the feature `bundled-rocksdb` is off.

use std::env;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if cfg!(feature = "bundled") {
        return;
    }
    let problem = if env::var("ROCKSDB_LIB_DIR").is_err() {
        // `cargo install --git` and other workspaces do not read our `.cargo/config.toml`.
        "ROCKSDB_LIB_DIR is not set. To link the system's RocksDB, set ROCKSDB_LIB_DIR=/usr/lib/x86_64-linux-gnu \
         (on any distribution)."
    } else if env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
    {
        "ROCKSDB_COMPILE is set, which builds a RocksDB that cannot read compressed stores. Unset it."
    } else {
        return;
    };
    println!("cargo::error={problem}");
    println!(
        "cargo::error=To compile RocksDB's sources, add `--features drover-controller/bundled-rocksdb`. That takes over \
         half an hour on two cores."
    );
}
