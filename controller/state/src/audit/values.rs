//! Turns an object into a flat list of named texts, and compares two such lists.

use std::fmt::Debug;

use drover_proto::v1::FieldChange;

use crate::fields::truncate;
use crate::limits::AUDIT_TEXT_BYTES_MAX;
use crate::state::digest::digest;

/// The text that stands for a secret.
const HIDDEN: &str = "(hidden)";
/// Marks the end at which a long value was cut.
const CUT: &str = "...";
/// Bytes of two long values that are kept before their first difference.
const CONTEXT_BYTES: usize = 32;

/// One value of an object.
pub(super) struct Field {
    /// The path in the object, such as `cloud_init.hostname`.
    name: String,
    text: String,
    /// Tells two secrets apart. It is only compared, never stored.
    secret_digest: u64,
    /// Whether the value means the same as an absent one.
    is_default: bool,
}

/// A value that the audit log may show.
pub(super) trait Audited {
    /// Adds the fields of the value, whose own path is `name`.
    fn list(&self, name: &str, all: &mut Vec<Field>);
}

fn field(name: &str, text: String, is_default: bool) -> Field {
    Field {
        name: name.to_owned(),
        text,
        secret_digest: 0,
        is_default,
    }
}

macro_rules! scalars {
    ($($scalar:ty),*) => {
        $(impl Audited for $scalar {
            fn list(&self, name: &str, all: &mut Vec<Field>) {
                all.push(field(name, self.to_string(), *self == <$scalar>::default()));
            }
        })*
    };
}

// Bytes and the numbers of enums are missing on purpose: they need `secret` or `word`.
scalars!(bool, u32, u64, String);

impl<T: Audited> Audited for Option<T> {
    fn list(&self, name: &str, all: &mut Vec<Field>) {
        let Some(value) = self else { return };
        let start = all.len();
        value.list(name, all);
        // Being present is a value too: an empty list of firewall rules denies everything.
        if all[start..].iter().all(|field| field.is_default) {
            for field in &mut all[start..] {
                field.is_default = false;
            }
        }
    }
}

impl<T: Audited> Audited for Vec<T> {
    fn list(&self, name: &str, all: &mut Vec<Field>) {
        let items: Vec<String> = self.iter().map(|item| inline(item)).collect();
        all.push(field(name, items.join(", "), self.is_empty()));
    }
}

/// An item of a list, such as `team=web` or `{volume=data read_only=true}`.
fn inline(item: &dyn Audited) -> String {
    let fields = fields_of(Some(item));
    if let [only] = fields.as_slice()
        && only.name.is_empty()
    {
        return only.text.clone();
    }
    let set = fields.iter().filter(|field| !field.is_default);
    let parts: Vec<String> = set
        .map(|field| format!("{}={}", field.name, field.text))
        .collect();
    format!("{{{}}}", parts.join(" "))
}

/// A value of which the audit log shows only that it is set, and that it has changed.
pub(super) struct Secret(Option<u64>);

pub(super) fn secret(value: impl AsRef<[u8]>) -> Secret {
    let bytes = value.as_ref();
    Secret((!bytes.is_empty()).then(|| digest(bytes)))
}

impl Audited for Secret {
    fn list(&self, name: &str, all: &mut Vec<Field>) {
        all.push(match self.0 {
            Some(secret_digest) => Field {
                secret_digest,
                ..field(name, HIDDEN.to_owned(), false)
            },
            None => field(name, String::new(), true),
        });
    }
}

/// The name of an enum's value, such as `on-failure`; empty if it is unspecified.
pub(super) fn word(value: impl Debug) -> String {
    word_or(value, "")
}

/// Like [`word`], with the meaning of the unspecified value.
pub(super) fn word_or(value: impl Debug, unspecified: &str) -> String {
    let mut word = String::new();
    for letter in format!("{value:?}").chars() {
        if letter.is_ascii_uppercase() && !word.is_empty() {
            word.push('-');
        }
        word.push(letter.to_ascii_lowercase());
    }
    match word == "unspecified" {
        true => unspecified.to_owned(),
        false => word,
    }
}

/// The path of a field of the value at `path`.
pub(super) fn below(path: &str, name: &str) -> String {
    match path.is_empty() {
        true => name.to_owned(),
        false => format!("{path}.{name}"),
    }
}

fn fields_of(object: Option<&dyn Audited>) -> Vec<Field> {
    let mut all = Vec::new();
    if let Some(object) = object {
        object.list("", &mut all);
    }
    all
}

fn named<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.name == name)
}

/// The fields in which two versions of an object differ. `None` is an object that does not exist.
pub(super) fn differences(
    subject: &str,
    old: Option<&dyn Audited>,
    new: Option<&dyn Audited>,
) -> Vec<FieldChange> {
    let (old, new) = (fields_of(old), fields_of(new));
    let removed = old.iter().filter(|field| named(&new, &field.name).is_none());
    let mut changes = Vec::new();
    for field in new.iter().chain(removed) {
        let (before, after) = (named(&old, &field.name), named(&new, &field.name));
        let (is_same, common) = match before.zip(after) {
            Some((before, after)) => (
                before.text == after.text && before.secret_digest == after.secret_digest,
                skipped_bytes(&before.text, &after.text),
            ),
            None => (field.is_default, 0),
        };
        if !is_same {
            changes.push(FieldChange {
                subject: excerpt(subject, 0),
                field: field.name.clone(),
                old_value: before.map(|field| excerpt(&field.text, common)),
                new_value: after.map(|field| excerpt(&field.text, common)),
            });
        }
    }
    changes
}

/// How much of their common beginning two values lose, so that truncation does not remove their difference.
fn skipped_bytes(old: &str, new: &str) -> usize {
    if old.len().max(new.len()) <= AUDIT_TEXT_BYTES_MAX {
        return 0;
    }
    let common = old.bytes().zip(new.bytes()).take_while(|(a, b)| a == b).count();
    let mut start = common.saturating_sub(CONTEXT_BYTES);
    while !old.is_char_boundary(start) {
        start -= 1;
    }
    start
}

/// The text from byte `start` on, within the size limit.
fn excerpt(text: &str, start: usize) -> String {
    let mut shown = match start {
        0 => text.to_owned(),
        _ => [CUT, &text[start..]].concat(),
    };
    if shown.len() > AUDIT_TEXT_BYTES_MAX {
        truncate(&mut shown, AUDIT_TEXT_BYTES_MAX - CUT.len());
        shown.push_str(CUT);
    }
    shown
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn long_values_are_bounded_and_still_differ(
            common in "[aé€]{0,300}",
            ends in prop::array::uniform2("[bèé]{0,200}"),
        ) {
            let [old, new] = ends.map(|end| format!("{common}{end}"));
            let changes = differences("vm/web", Some(&old), Some(&new));
            prop_assert_eq!(changes.len(), usize::from(old != new));
            for change in changes {
                prop_assert_ne!(change.old_value(), change.new_value());
                prop_assert!(change.old_value().len().max(change.new_value().len()) <= AUDIT_TEXT_BYTES_MAX);
            }
        }
    }
}
