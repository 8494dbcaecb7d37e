//! Numbers, sizes with programmatic units (DSP0004, annex C), and MAC addresses.

use std::str::FromStr;

use crate::error::{Result, quoted, refuse};

/// A number that is not negative. `what` names it in the error.
pub(crate) fn number<T: FromStr>(what: &str, text: &str) -> Result<T> {
    match text.parse() {
        Ok(number) => Ok(number),
        Err(_) => refuse!("{what} is {}, expected a whole number", quoted(text)),
    }
}

/// `quantity` times `units`, in bytes.
pub(crate) fn bytes(what: &str, quantity: &str, units: &str) -> Result<u64> {
    let Some(factor) = unit_bytes(units) else {
        refuse!(
            "the unit of {what} is {}, expected one such as \"byte * 2^20\"",
            quoted(units)
        );
    };
    match number::<u64>(what, quantity)?.checked_mul(factor) {
        Some(bytes) => Ok(bytes),
        None => refuse!("{what} is too large: {} of {}", quoted(quantity), quoted(units)),
    }
}

/// Older producers write words such as "MegaBytes", and mean powers of two.
fn unit_bytes(units: &str) -> Option<u64> {
    let units = units.replace(char::is_whitespace, "").to_ascii_lowercase();
    let mut factors = units.split('*');
    let shift = match factors.next()?.trim_end_matches('s') {
        "byte" | "b" => 0,
        "kilobyte" | "kb" | "kib" => 10,
        "megabyte" | "mb" | "mib" => 20,
        "gigabyte" | "gb" | "gib" => 30,
        "terabyte" | "tb" | "tib" => 40,
        _ => return None,
    };
    factors.try_fold(1_u64 << shift, |bytes, factor| {
        let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
        bytes.checked_mul(base.parse::<u64>().ok()?.checked_pow(exponent.parse().ok()?)?)
    })
}

/// A unicast MAC address in lower case with colons, from one with any or no separators.
pub(crate) fn mac(text: &str) -> Option<String> {
    let digits = text.replace([':', '-', '.'], "");
    let is_hex = digits.len() == 12 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let value = u64::from_str_radix(&digits, 16).ok().filter(|_| is_hex)?;
    let [_, _, octets @ ..] = value.to_be_bytes();
    (value != 0 && octets[0] & 1 == 0).then(|| octets.map(|octet| format!("{octet:02x}")).join(":"))
}
