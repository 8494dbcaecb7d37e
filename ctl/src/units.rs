//! Sizes and lengths of time as people type them, and instants as they read them.
//!
//! Sizes are binary: `1G`, `1GB` and `1GiB` are all 1024 MiB, as in qemu-img and in Docker's memory limits. virsh reads
//! `GB` as 10^9 bytes, which is not a whole number of MiB.
//!
//! A length of time always names its unit, because a bare `300` would be a guess between seconds and milliseconds.

use std::time::Duration;

use time::OffsetDateTime;

/// Splits `text` into its number and its unit.
fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (number, unit) = text.split_at(text.find(|c| !is_numeric(c)).unwrap_or(text.len()));
    (number, unit.trim())
}

/// Parses a size into MiB, rounded down and rounded up. `None` if it is malformed, zero or too large.
fn mib_bounds(text: &str) -> Option<(u64, u64)> {
    let (number, unit) = split(text);
    let mib_per_unit: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "m" | "mb" | "mib" => 1,
        "g" | "gb" | "gib" => 1 << 10,
        "t" | "tb" | "tib" => 1 << 20,
        _ => return None,
    };
    product_bounds(number, mib_per_unit)
}

/// Multiplies a decimal number, and rounds down and up. `None` if it is malformed, zero or too large.
fn product_bounds(number: &str, factor: u64) -> Option<(u64, u64)> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if fraction.is_empty() {
        return None;
    }
    // Long multiplication from the last digit, which is exact for any number of digits.
    let (mut carry, mut has_remainder) = (0, false);
    for digit in fraction.chars().rev() {
        let product = u64::from(digit.to_digit(10)?) * factor + carry;
        carry = product / 10;
        has_remainder |= carry * 10 < product;
    }
    let whole: u64 = whole.parse().ok()?;
    let down = whole.checked_mul(factor)?.checked_add(carry)?;
    let up = down.checked_add(u64::from(has_remainder))?;
    (up > 0).then_some((down, up))
}

/// Parses the size of memory or of a volume, rounded up to whole MiB: `256`, `256MiB`, `1GB`, `1.5G`, in any case.
pub fn parse_mib(text: &str) -> Result<u64, String> {
    let (_, up) = mib_bounds(text)
        .ok_or("expected a positive number of MiB, or with the unit M, G or T, e.g. 256, 1GiB or 1.5G")?;
    Ok(up)
}

/// Parses a bandwidth limit in MiB per second: a size, with or without `/s`. Rounding up would exceed the limit, so a
/// fraction of a MiB is rejected.
pub fn parse_bandwidth(text: &str) -> Result<u64, String> {
    let bare = text.trim().strip_suffix("/s").unwrap_or(text);
    if matches!(split(bare).1, "Mb" | "mb" | "Gb" | "gb" | "Tb" | "tb") {
        return Err("expected bytes per second, not bits, e.g. 500MiB or 1GB".to_owned());
    }
    match mib_bounds(bare) {
        None => Err(
            "expected a positive number of MiB per second, or with the unit M, G or T, e.g. 500MiB or 1.5G"
                .to_owned(),
        ),
        Some((0, _)) => Err("must be at least 1MiB per second".to_owned()),
        Some((down, up)) if down < up => Err(format!(
            "must be a whole number of MiB per second; the nearest are {down}MiB and {up}MiB"
        )),
        Some((mib, _)) => Ok(mib),
    }
}

/// A whole number from `min` to `max`.
fn parse_within(number: &str, min: u32, max: u32) -> Result<u32, String> {
    number
        .parse()
        .ok()
        .filter(|value| (min..=max).contains(value))
        .ok_or_else(|| format!("must be between {min} and {max}"))
}

/// Parses a share of time: `90` or `90%`.
pub fn parse_percent(text: &str) -> Result<u32, String> {
    let bare = text.trim();
    let bare = bare.strip_suffix('%').unwrap_or(bare);
    parse_within(bare, 1, 99)
}

/// Parses a maximum throttle: a percentage, or `off`, which is 0.
pub fn parse_throttle(text: &str) -> Result<u32, String> {
    match text.trim() {
        "off" => Ok(0),
        _ => parse_percent(text).map_err(|why| format!("{why}, or off")),
    }
}

/// Parses a bandwidth, or `unlimited`, which is 0.
pub fn parse_bandwidth_limit(text: &str) -> Result<u64, String> {
    match text.trim() {
        "unlimited" => Ok(0),
        _ => parse_bandwidth(text).map_err(|why| format!("{why}; or unlimited")),
    }
}

/// Like [`parse_bandwidth_limit`], for slow links: also takes the unit K, and returns KiB per second, rounded down.
pub fn parse_bandwidth_limit_kib(text: &str) -> Result<u64, &'static str> {
    let expected = "expected bytes per second, at least 1KiB, e.g. 800KiB or 1.5MiB; or unlimited";
    let (number, unit) = split(text.trim().strip_suffix("/s").unwrap_or(text));
    let kib_per_unit = match unit.to_ascii_lowercase().as_str() {
        "unlimited" if number.is_empty() => return Ok(0),
        "kb" | "mb" | "gb" if unit.ends_with('b') => {
            return Err("expected bytes per second, not bits, e.g. 800KiB");
        }
        "k" | "kb" | "kib" => 1,
        "" | "m" | "mb" | "mib" => 1 << 10,
        "g" | "gb" | "gib" => 1 << 20,
        _ => return Err(expected),
    };
    match product_bounds(number, kib_per_unit) {
        Some((kib @ 1.., _)) => Ok(kib),
        _ => Err(expected),
    }
}

/// Parses a number of TCP streams.
pub fn parse_streams(text: &str) -> Result<u32, String> {
    parse_within(text.trim(), 1, 16)
}

/// Parses a length of time: `300ms`, `60s`, `5m`, `1h`, `7d`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let help = || "expected a whole number with a unit, e.g. 300ms, 60s, 5m, 1h or 7d".to_owned();
    let (number, unit) = split(text);
    let number: u64 = number.parse().map_err(|_| help())?;
    let ms_per_unit = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" | "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(help()),
    };
    match number.checked_mul(ms_per_unit) {
        None => Err("is too long".to_owned()),
        Some(0) => Err("must be at least 1ms".to_owned()),
        Some(ms) => Ok(Duration::from_millis(ms)),
    }
}

/// A length of time in milliseconds, as requests have it.
pub fn to_ms(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

/// Milliseconds in the form that [`parse_duration`] reads, with the largest unit that fits.
pub fn duration_option(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let fitting = units.into_iter().find(|(length, _)| ms.is_multiple_of(*length));
    let (length, unit) = fitting.unwrap_or((1, "ms"));
    format!("{}{unit}", ms / length)
}

/// Like [`parse_duration`], with longer examples in its error.
pub fn parse_days(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|_| "expected a whole number with a unit, e.g. 12h or 90d".to_owned())
}

/// Parses a length of time that the cluster limits to `DAYS`. The cluster's own refusal is in milliseconds.
pub fn parse_up_to_days<const DAYS: u64>(text: &str) -> Result<Duration, String> {
    let length = parse_duration(text)?;
    if length > Duration::from_secs(DAYS * 86_400) {
        return Err(format!("must be at most {DAYS}d"));
    }
    Ok(length)
}

/// Unix milliseconds as a UTC instant, RFC 3339 to the millisecond; empty for 0, which means "never".
pub fn instant(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return String::new();
    }
    match OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000) {
        Ok(at) => format!(
            "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
            at.year(),
            u8::from(at.month()),
            at.day(),
            at.hour(),
            at.minute(),
            at.second(),
            at.millisecond()
        ),
        Err(_) => format!("{unix_ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_in_kib_is_rounded_down_and_never_to_unlimited() {
        for (text, kib) in [("800KiB/s", 800), ("1.2M", 1228), ("2", 2048), ("unlimited", 0)] {
            assert_eq!(parse_bandwidth_limit_kib(text), Ok(kib), "{text}");
        }
        for text in ["", "0", "0.5K", "10Mb", "10Mbit", "-1", "99999999999999999G"] {
            assert!(parse_bandwidth_limit_kib(text).is_err(), "{text}");
        }
    }

    #[test]
    fn tokens_are_valid_for_days() {
        assert_eq!(parse_days("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert_eq!(parse_days("12h"), Ok(Duration::from_secs(12 * 3600)));
        for text in ["90", "d", "0d", "-1d", "1y", "18446744073709551615d"] {
            assert!(parse_days(text).unwrap_err().contains("90d"), "{text}");
        }
    }

    #[test]
    fn a_bare_size_is_mib_and_units_are_binary() {
        assert_eq!(parse_mib("256"), Ok(256));
        assert_eq!(parse_mib("256MiB"), Ok(256));
        assert_eq!(parse_mib("1GiB"), Ok(1024));
        assert_eq!(parse_mib("2g"), Ok(2048));
        assert_eq!(parse_mib(" 1 TiB "), Ok(1 << 20));
        assert_eq!(parse_mib("512mb"), Ok(512));
        assert_eq!(parse_mib("1GB"), Ok(1024));
    }

    #[test]
    fn sizes_are_rounded_up_to_whole_mib() {
        assert_eq!(parse_mib("1.5G"), Ok(1536));
        assert_eq!(parse_mib("1.1G"), Ok(1127));
        assert_eq!(parse_mib("0.1"), Ok(1));
        assert_eq!(parse_mib(&format!("1.{}G", "0".repeat(100))), Ok(1024));
        assert_eq!(parse_mib(&format!("1.{}1G", "0".repeat(100))), Ok(1025));
    }

    /// Pseudo-random numbers that depend only on `seed`.
    fn random_numbers(seed: u64) -> [u64; 4] {
        let hash = blake3::hash(&seed.to_le_bytes());
        std::array::from_fn(|index| u64::from_le_bytes(hash.as_bytes()[index * 8..][..8].try_into().unwrap()))
    }

    #[test]
    fn random_sizes_agree_with_integer_division() {
        for seed in 0..10_000 {
            let [whole, fraction, length, spelling] = random_numbers(seed);
            let whole = whole >> (spelling % 64);
            let digits = (length % 12) as usize;
            let scale = 10_u64.pow(digits as u32);
            let fraction = fraction % scale;
            let (prefix, shift) = [("M", 0), ("g", 10), (" G", 10), ("T", 20)][(spelling / 64 % 4) as usize];
            let suffix = ["", "B", "iB"][(spelling / 256 % 3) as usize];
            let text = match digits {
                0 => format!("{whole}{prefix}{suffix}"),
                _ => format!("{whole}.{fraction:0digits$}{prefix}{suffix}"),
            };
            let scale = u128::from(scale);
            let scaled_mib = (u128::from(whole) * scale + u128::from(fraction)) << shift;
            let up = u64::try_from(scaled_mib.div_ceil(scale))
                .ok()
                .filter(|&mib| mib > 0);
            let exact = up.filter(|&mib| u128::from(mib) * scale == scaled_mib);
            assert_eq!(parse_mib(&text).ok(), up, "seed {seed}: {text}");
            assert_eq!(parse_bandwidth(&text).ok(), exact, "seed {seed}: {text}");
        }
    }

    #[test]
    fn random_text_is_a_positive_size_or_rejected_with_an_example() {
        const PARTS: [&str; 12] = [
            "",
            "0",
            "7",
            "99999999999",
            ".",
            " ",
            "-",
            "G",
            "iB",
            "b",
            "µ",
            "٣",
        ];
        for seed in 0..10_000 {
            let parts = random_numbers(seed).map(|number| PARTS[number as usize % PARTS.len()]);
            let text = parts.concat();
            match parse_mib(&text) {
                Ok(mib) => assert!(mib > 0, "seed {seed}: {text}"),
                Err(error) => assert!(error.contains("1.5G"), "seed {seed}: {text}: {error}"),
            }
        }
    }

    #[test]
    fn sizes_that_are_none_are_refused_with_an_example() {
        for text in [
            "",
            "MiB",
            "0",
            "-1",
            "0.0G",
            "1.G",
            ".5G",
            "1.2.3G",
            "1,5G",
            "1e3",
            "18446744073709551615.1",
            "12KiB",
            "99999999999999999999",
            "18446744073709551615TiB",
        ] {
            let error = parse_mib(text).unwrap_err();
            assert!(error.contains("1GiB"), "{text}: {error}");
        }
    }

    #[test]
    fn a_bandwidth_may_say_per_second() {
        assert_eq!(parse_bandwidth("500MiB"), Ok(500));
        assert_eq!(parse_bandwidth("1GiB/s"), Ok(1024));
        assert!(parse_bandwidth("fast").unwrap_err().contains("500MiB"));
    }

    #[test]
    fn a_bandwidth_is_not_rounded_and_not_in_bits() {
        assert_eq!(parse_bandwidth("1.5GB/s"), Ok(1536));
        assert_eq!(parse_bandwidth("1gib"), Ok(1024));
        for (text, expected) in [
            ("1.1G", "1126MiB and 1127MiB"),
            ("0.5", "at least 1MiB"),
            ("10Gb/s", "not bits"),
        ] {
            let error = parse_bandwidth(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_length_of_time_must_name_its_unit() {
        assert_eq!(parse_duration("300ms"), Ok(Duration::from_millis(300)));
        assert_eq!(parse_duration("60s"), Ok(Duration::from_secs(60)));
        assert_eq!(parse_duration("5m"), Ok(Duration::from_secs(300)));
        assert_eq!(parse_duration("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(parse_duration("7d"), parse_duration("168h"));
        assert_eq!(parse_duration("0s").unwrap_err(), "must be at least 1ms");
        for text in ["300", "s", "1y", "-1s", "1.5s"] {
            assert!(parse_duration(text).unwrap_err().contains("300ms"), "{text}");
        }
    }

    #[test]
    fn percentages_and_numbers_of_streams_are_refused_with_what_is_possible() {
        assert_eq!((parse_percent("1"), parse_percent("99%")), (Ok(1), Ok(99)));
        assert_eq!((parse_streams("1"), parse_streams("16")), (Ok(1), Ok(16)));
        for text in ["0", "100", "-1", "half", "", "1.5", "99999999999"] {
            assert_eq!(
                parse_percent(text).unwrap_err(),
                "must be between 1 and 99",
                "{text}"
            );
        }
        for text in ["0", "17", "auto"] {
            assert!(parse_streams(text).unwrap_err().contains("1 and 16"), "{text}");
        }
    }

    #[test]
    fn instants_are_utc_and_zero_is_never() {
        assert_eq!(instant(0), "");
        assert_eq!(instant(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
        assert_eq!(instant(1_700_000_000_000), "2023-11-14T22:13:20.000Z");
        assert_eq!(instant(u64::MAX), format!("{} ms", u64::MAX));
    }
}
