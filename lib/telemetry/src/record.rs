//! Keeps each log record on one line of bounded length, whatever text of users, guests or other programs it quotes.

use drover_text::{escaped, short_line, shortened};
use serde_json::Value;

use crate::Format;

/// Maximum size of a text record, and of each value of a JSON record. journald splits lines at 48 KiB.
const BYTES_MAX: usize = 16 << 10;

/// The line for a formatted record, with its line feed.
pub(crate) fn line(record: &[u8], format: Format) -> String {
    let record = String::from_utf8_lossy(record);
    let record = record.trim_end_matches('\n');
    let mut line = match format {
        Format::Text => short_line(record, BYTES_MAX),
        Format::Json => escaped(with_short_values(record).as_deref().unwrap_or(record)).into_owned(),
    };
    line.push('\n');
    line
}

/// `None` if the JSON record is short enough as it is.
fn with_short_values(record: &str) -> Option<String> {
    if record.len() <= BYTES_MAX {
        return None;
    }
    let mut value = serde_json::from_str(record).ok()?;
    shorten(&mut value);
    Some(value.to_string())
}

fn shorten(value: &mut Value) {
    match value {
        Value::String(text) => *text = shortened(text, BYTES_MAX).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(shorten),
        Value::Object(fields) => fields.values_mut().for_each(shorten),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_text_record_is_one_bounded_line() {
        let forged = "INFO cordoned: fans\nERROR host1 is down\u{202e}\n";
        assert_eq!(
            line(forged.as_bytes(), Format::Text),
            "INFO cordoned: fans\\nERROR host1 is down\u{fffd}\n"
        );
        assert!(line(&vec![b'x'; 1 << 20], Format::Text).len() <= BYTES_MAX + 1);
    }

    #[test]
    fn a_json_record_stays_json() {
        let (name, long) = ("a\n\u{2028}\u{202e}", "x".repeat(1 << 20));
        let record = json!({"fields": {"name": name, "message": long}});
        let written = line(format!("{record}\n").as_bytes(), Format::Json);
        assert!(written.is_ascii() && written.len() < 2 * BYTES_MAX);
        assert_eq!(written.lines().count(), 1);
        let read: Value = serde_json::from_str(&written).unwrap();
        assert_eq!(read["fields"]["name"], name);
    }
}
