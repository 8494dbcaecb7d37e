//! Provides the library that the `rocksdb` crate links: the system's, or with the feature `bundled-rocksdb` one that is
//! compiled from the sources in `librocksdb-sys`.

#[cfg(feature = "bundled-rocksdb")]
mod bundled;
#[cfg(not(feature = "bundled-rocksdb"))]
mod system;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rustc-check-cfg=cfg(rocksdb_needs_stub)");
    #[cfg(feature = "bundled-rocksdb")]
    bundled::compile();
    #[cfg(not(feature = "bundled-rocksdb"))]
    if let Err(problem) = system::check() {
        println!("cargo::error={problem}");
        println!(
            "cargo::error=If there is no such package, `--features drover-controller/bundled-rocksdb` compiles RocksDB's \
             sources. That takes over half an hour on two cores."
        );
    }
}
