//! Stops a build that would compile RocksDB's sources by accident. The check is in `build.rs`.
//!
//! It is a crate of its own because of the order of the build. Cargo starts the job with the most dependents first, and
//! waits for running jobs after an error. The build script of `drover-storage` would run after that of `librocksdb-sys`,
//! half an hour too late. The script of one of its build dependencies runs before it.
