//! Values in a table's cells.

use std::borrow::Borrow;

/// `-` for nothing.
pub(super) fn dash(text: Option<&str>) -> String {
    text.unwrap_or("-").to_owned()
}

/// Several in one cell; `-` for none.
pub(super) fn joined<T: Borrow<str>>(items: &[T], separator: &str) -> String {
    joined_or(items, separator, "-")
}

/// Several in one cell; `none` if there are none.
pub(super) fn joined_or<T: Borrow<str>>(items: &[T], separator: &str, none: &str) -> String {
    match items {
        [] => none.to_owned(),
        items => items.join(separator),
    }
}

/// A machine's addresses, with a mark on the one whose link is `lost`.
pub(super) fn addresses(first: &str, second: Option<&str>, lost: Option<&str>) -> String {
    let mark = |link: &str| if lost == Some(link) { " (link lost)" } else { "" };
    match second {
        Some(second) => format!("{first}{}, {second}{}", mark("first"), mark("second")),
        None => first.to_owned(),
    }
}
