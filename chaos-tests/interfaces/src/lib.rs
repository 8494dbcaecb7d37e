//! Fails a test if a part of a released interface is gone. Additions are always allowed.
//!
//! Each file in `released/` lists one interface of release f381987, one item a line. A changed name, number or type counts
//! as a removal. At the commit of a new release, this adds its items:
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
