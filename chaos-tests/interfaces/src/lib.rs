//! Fails a test if a part of a released interface is gone. Additions are always allowed.
//!
//! Each file in `released/` lists one interface of release 0.3.0, one item a line. A changed name, number or type counts
//! as a removal. `protobuf.txt` is limited to the users' API, stored messages, and what two programs of that release send to each
//! other: delete the lines of an item that only earlier programs use. At the commit of a new release, this adds its items:
//!
//! ```text
//! DROVER_RECORD_INTERFACES=1 cargo xtask test --only keeps_its_released
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

/// Compares the `current` items of an interface with `released/NAME.txt`.
///
/// # Panics
/// A released item is missing.
pub fn assert_nothing_removed(name: &str, current: impl IntoIterator<Item = String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("released/{name}.txt"));
    let released = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let current: BTreeSet<String> = current.into_iter().collect();
    let removed: Vec<&str> = released.lines().filter(|item| !current.contains(*item)).collect();
    assert!(
        removed.is_empty(),
        "released items of {name} were removed or changed; keep them beside their replacements:\n{}",
        removed.join("\n")
    );
    if env::var_os("DROVER_RECORD_INTERFACES").is_some() {
        fs::write(&path, Vec::from_iter(current).join("\n") + "\n").expect("the source folder is writable");
    }
}

/// An encoded request or command in which one newer field is set.
#[derive(Debug)]
pub struct Sample {
    /// The name of a method of the service `Controller`, or `Command`.
    pub root: &'static str,
    /// The field, such as `spec.nics.limits`.
    pub path: &'static str,
    /// The field's feature level.
    pub level: u32,
    /// Whether an older controller may ignore the field.
    pub is_hint: bool,
    /// The encoded message.
    pub bytes: &'static [u8],
}

/// A sample for each place where a field or enum value with a feature level can occur.
pub fn samples() -> &'static [Sample] {
    SAMPLES
}

const SAMPLES: &[Sample] = include!(concat!(env!("OUT_DIR"), "/samples.rs"));
