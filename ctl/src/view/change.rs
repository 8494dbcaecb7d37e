//! The old and new values of a request, for people.

use drover_views::ChangeView;

/// One text for each change, such as `restart: auto -> never`. It names the object unless that is `subject`.
pub fn change_texts(subject: Option<&str>, changes: &[ChangeView], omitted: u32) -> Vec<String> {
    let text = |change: &ChangeView| {
        let [old, new] = [&change.old, &change.new].map(|text| value(text.as_deref()));
        match Some(change.subject.as_str()) == subject {
            true => format!("{}: {old} -> {new}", change.field),
            false => format!("{} {}: {old} -> {new}", change.subject, change.field),
        }
    };
    let more = (omitted > 0).then(|| format!("{omitted} more"));
    changes.iter().map(text).chain(more).collect()
}

/// Quotes a value that is not a single word, so that a user's text cannot pass for another change.
fn value(text: Option<&str>) -> String {
    let is_plain = |letter: char| letter.is_ascii_graphic() && !['"', ';'].contains(&letter);
    match text {
        None => "-".to_owned(),
        Some(text) if !["", "-"].contains(&text) && text.chars().all(is_plain) => text.to_owned(),
        Some(text) => format!("{text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_name_other_objects_and_quote_free_text() {
        let change = |subject: &str, field: &str, old: Option<&str>, new: &str| ChangeView {
            subject: subject.to_owned(),
            field: field.to_owned(),
            old: old.map(str::to_owned),
            new: Some(new.to_owned()),
        };
        let changes = [
            change("vm/web", "restart", Some("auto"), "never"),
            change("vm/web", "note", Some(""), "a\nb"),
            change("volume/data", "pool", None, "fast"),
        ];
        assert_eq!(
            change_texts(Some("vm/web"), &changes, 2),
            [
                "restart: auto -> never",
                r#"note: "" -> "a\nb""#,
                "volume/data pool: - -> fast",
                "2 more"
            ]
        );
    }
}
