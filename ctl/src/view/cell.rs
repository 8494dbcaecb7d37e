//! Values in a table's cells.

use std::borrow::Borrow;

use drover_views::{ReasonView, StatusNoteView, StatusView};

/// A state with its conditions, as one word: `running,deleting`.
pub(super) fn state_cell(state: &str, status: &StatusView) -> String {
    let conditions = status.conditions.iter();
    conditions.fold(state.to_owned(), |cell, condition| cell + "," + condition)
}

/// The rows for a summary that is not the `state`, and for the notes that are not `shown` in rows of their own.
pub(super) fn status_rows(
    state: &str,
    status: &StatusView,
    shown: &[&Option<ReasonView>],
) -> Vec<(&'static str, String)> {
    let summary = (status.summary != state).then(|| ("status", status.summary.clone()));
    let notes = status.notes.iter().map(StatusNoteView::reason);
    let notes = notes.filter(|note| shown.iter().all(|other| other.as_ref() != Some(note)));
    summary
        .into_iter()
        .chain(notes.map(|note| ("notice", note.line())))
        .collect()
}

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
