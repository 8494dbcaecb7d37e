//! Checks of single fields, and helpers for their error messages. Imports no other rules.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::RangeInclusive;

use drover_proto::text::Text;
use drover_proto::v1::VmPriority;
use drover_proto::{ApiError, Code};

use crate::limits::{
    IMAGE_NAME_BYTES_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN, NAME_BYTES_MAX, TEXT_BYTES_MAX, VOLUME_BYTES_MAX,
    VOLUME_BYTES_UNIT,
};

pub(crate) fn invalid(field: &str, message: String) -> ApiError {
    ApiError::new(Code::InvalidArgument, message).field(field)
}

pub(crate) fn check_range<T>(field: &str, value: T, range: RangeInclusive<T>) -> Result<(), ApiError>
where
    T: Copy + PartialOrd + Display,
{
    if range.contains(&value) {
        return Ok(());
    }
    let (min, max) = range.into_inner();
    Err(invalid(
        field,
        format!("{field} must be between {min} and {max}, got {value}"),
    ))
}

pub(crate) fn check_max<T: Copy + Ord + Display>(field: &str, value: T, max: T) -> Result<(), ApiError> {
    if value <= max {
        return Ok(());
    }
    let message = format!("{field} is {value}, at most {max} is allowed");
    Err(invalid(field, message))
}

/// `value` in quotes, shortened for a message.
pub fn quoted(value: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 80;
    if value.chars().count() <= SHOWN_CHARS_MAX {
        return format!("{value:?}");
    }
    let start: String = value.chars().take(SHOWN_CHARS_MAX).collect();
    format!("{start:?}… ({} bytes)", value.len())
}

/// The first items for a message, and the number of the others: "a, b and 3 more".
pub(crate) fn listed(items: &[String]) -> String {
    let texts: Vec<Text> = items.iter().map(Text::from).collect();
    listed_texts(&texts).full().to_owned()
}

/// Like [`listed`], for texts with typed arguments.
pub(crate) fn listed_texts(items: &[Text]) -> Text {
    const SHOWN_MAX: usize = 8;
    let shown = Text::join(items.iter().take(SHOWN_MAX).cloned(), ", ");
    match items.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => shown.and(format!(" and {more} more")),
    }
}

/// `value`, or `default` if it is empty.
pub(crate) fn non_empty_or<'a>(value: &'a str, default: &'a str) -> &'a str {
    if value.is_empty() { default } else { value }
}

/// Truncates a text at a character boundary.
pub(crate) fn truncate(text: &mut String, bytes_max: usize) {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
}

/// Checks the name of a VM, host or other object: a DNS label in lower case.
pub(crate) fn name(field: &str, value: &str) -> Result<(), ApiError> {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let well_formed = value.len() <= NAME_BYTES_MAX
        && value.bytes().all(|byte| inner(byte) || byte == b'-')
        && value.bytes().next().is_some_and(inner)
        && value.bytes().last().is_some_and(inner);
    if well_formed {
        return Ok(());
    }
    Err(invalid(
        field,
        format!(
            "invalid name {} in {field}: expected 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and -, beginning and ending with a letter or digit",
            quoted(value)
        ),
    ))
}

/// Parses the values of a list, and writes them back sorted, distinct and in their canonical form.
pub(crate) fn normalize_list<T: Ord + ToString>(
    field: &str,
    values: &mut Vec<String>,
    most: usize,
    parse: impl Fn(&str) -> Result<T, ApiError>,
) -> Result<(), ApiError> {
    check_count(field, values.len(), most)?;
    let parsed: Result<BTreeSet<T>, ApiError> = values.iter().map(|text| parse(text)).collect();
    *values = parsed
        .map_err(|fault| fault.field(field))?
        .iter()
        .map(T::to_string)
        .collect();
    Ok(())
}

pub(crate) fn check_count(field: &str, count: usize, most: usize) -> Result<(), ApiError> {
    check_size(field, count, "values", most)
}

/// Checks the size of a list or text. `unit` names what is counted, such as "bytes".
pub(crate) fn check_size(field: &str, count: usize, unit: &str, most: usize) -> Result<(), ApiError> {
    if count <= most {
        return Ok(());
    }
    let message = format!("{field} has {count} {unit}, at most {most} are allowed");
    Err(invalid(field, message))
}

/// Checks the length of a free text.
pub(crate) fn text(field: &str, text: &str) -> Result<(), ApiError> {
    check_size(field, text.len(), "bytes", TEXT_BYTES_MAX)
}

/// Validates the name of an image.
///
/// # Errors
/// `invalid_argument` for `field`.
pub fn image_name(field: &str, value: &str) -> Result<(), ApiError> {
    let well_formed = !value.is_empty()
        && value.len() <= IMAGE_NAME_BYTES_MAX
        && !value.starts_with('.')
        && value.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    if well_formed {
        return Ok(());
    }
    Err(invalid(
        field,
        format!(
            "invalid image name {} in {field}: expected 1 to {IMAGE_NAME_BYTES_MAX} printable characters without / and spaces, not beginning with a dot",
            quoted(value)
        ),
    ))
}

pub(crate) fn volume_bytes(field: &str, bytes: u64) -> Result<(), ApiError> {
    let whole = bytes.is_multiple_of(VOLUME_BYTES_UNIT);
    if whole && (VOLUME_BYTES_UNIT..=VOLUME_BYTES_MAX).contains(&bytes) {
        return Ok(());
    }
    let message = format!(
        "{field} is {bytes}, expected a multiple of {VOLUME_BYTES_UNIT} (1 MiB), at most {VOLUME_BYTES_MAX} (64 TiB)"
    );
    Err(invalid(field, message))
}

pub(crate) fn memory_mib(field: &str, memory_mib: u64) -> Result<(), ApiError> {
    check_range(field, memory_mib, MEMORY_MIB_MIN..=MEMORY_MIB_MAX)
}

pub(crate) fn priority(field: &str, priority: i32) -> Result<(), ApiError> {
    if VmPriority::try_from(priority).is_ok() {
        return Ok(());
    }
    let message = format!("{field} must be 1 (low), 2 (normal) or 3 (high), got {priority}");
    Err(invalid(field, message))
}
