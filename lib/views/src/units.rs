//! Sizes and lengths of time, as people read them.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The quotient to the nearest tenth: `1536, 1024` gives `1.5`.
fn one_decimal(value: u64, unit: u64) -> String {
    let unit = u128::from(unit);
    let tenths = (u128::from(value) * 10 + unit / 2) / unit;
    format!("{}.{}", tenths / 10, tenths % 10)
}

/// A number of bytes for people.
pub fn bytes(value: u64) -> String {
    match value {
        GIB.. => format!("{} GiB", one_decimal(value, GIB)),
        MIB.. => format!("{} MiB", one_decimal(value, MIB)),
        KIB.. => format!("{} KiB", one_decimal(value, KIB)),
        _ => format!("{value} B"),
    }
}

/// Microseconds for people.
pub fn micros(value: u64) -> String {
    match value {
        1_000_000.. => format!("{} s", one_decimal(value, 1_000_000)),
        1_000.. => format!("{} ms", one_decimal(value, 1_000)),
        _ => format!("{value} µs"),
    }
}

/// Milliseconds for people.
pub fn millis(value: u64) -> String {
    match value {
        3_600_000.. => format!("{}h{:02}m", value / 3_600_000, value % 3_600_000 / 60_000),
        60_000.. => format!("{}m{:02}s", value / 60_000, value % 60_000 / 1_000),
        1_000.. => format!("{} s", one_decimal(value, 1_000)),
        _ => format!("{value} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_read_well_at_every_size() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(64 * MIB), "64.0 MiB");
        assert_eq!(bytes(u64::MAX), "17179869184.0 GiB");
        assert_eq!(micros(999), "999 µs");
        assert_eq!(micros(12_345), "12.3 ms");
        assert_eq!(millis(1_250), "1.3 s");
        assert_eq!(millis(61_000), "1m01s");
        assert_eq!(millis(285_976_000), "79h26m");
    }
}
