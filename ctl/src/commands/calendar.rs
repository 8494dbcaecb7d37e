//! Times of day and days of the week, as the options of schedules take them.

const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// One day or a range of days, by their short names.
pub type Days = Vec<String>;

/// Parses `2:00` or `02:00` into the latter.
pub fn parse_time(text: &str) -> Result<String, String> {
    let (hour, minute) = text.trim().split_once(':').unwrap_or_default();
    match (hour.parse::<u8>(), minute.parse::<u8>(), minute.len()) {
        (Ok(hour @ 0..24), Ok(minute @ 0..60), 2) => Ok(format!("{hour:02}:{minute:02}")),
        _ => Err("expected a time of day from 00:00 to 23:59".to_owned()),
    }
}

/// Parses `Sat`, `saturday`, `mon..fri` or `fri-mon`.
pub fn parse_weekdays(text: &str) -> Result<Days, &'static str> {
    let number = |day: &str| {
        let day = day.trim().to_ascii_lowercase();
        let found = WEEKDAYS
            .iter()
            .position(|name| day.len() >= 3 && name.starts_with(&day));
        found.ok_or("expected days from mon to sun, e.g. sat,sun or mon..fri")
    };
    let (first, last) = text
        .split_once("..")
        .or(text.split_once('-'))
        .unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    let days = WEEKDAYS
        .iter()
        .cycle()
        .skip(first)
        .take((last + 7 - first) % 7 + 1);
    Ok(days.map(|name| name[..3].to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_read_in_any_case_and_as_ranges() {
        for (text, days) in [
            (" Sun", "sun"),
            ("TUESDAY", "tue"),
            ("mon..fri", "mon tue wed thu fri"),
            ("Sat - Mon", "sat sun mon"),
        ] {
            assert_eq!(parse_weekdays(text).unwrap().join(" "), days);
        }
        for text in ["", "s", "1-5", "mon..", "mon..wed..fri", "month"] {
            assert!(parse_weekdays(text).is_err(), "{text}");
        }
    }
}
