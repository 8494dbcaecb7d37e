//! Rewords the cluster's refusals for the command line: the option that the user has typed replaces the request's field, and numbers
//! get the unit that the field's name had.
//!
//! An option is normally its field without prefix and unit: `--lease` sets `settings.lease_ms`. [`ALIASES`] has the exceptions.

use crate::failure::CliError;

/// A unit, and how many of the field's own unit it has. Lists of them begin with the largest.
type Unit = (&'static str, u64);

/// The endings of field names that are units.
const UNITS: [(&str, &[Unit]); 6] = [
    ("_mib_s", &[("MiB/s", 1)]),
    ("_kib_s", &[("MiB/s", 1 << 10), ("KiB/s", 1)]),
    ("_mib", &[("GiB", 1 << 10), ("MiB", 1)]),
    (
        "_bytes",
        &[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("bytes", 1)],
    ),
    (
        "_ms",
        &[
            ("d", 86_400_000),
            ("h", 3_600_000),
            ("min", 60_000),
            ("s", 1_000),
            ("ms", 1),
        ],
    ),
    ("_percent", &[("%", 1)]),
];

/// Fields without their unit, and options of another name that set them.
const ALIASES: [(&str, &str); 19] = [
    ("bandwidth", "migration-bandwidth"),
    ("ca_pem", "ca"),
    ("clone", "as"),
    ("duration", "for"),
    ("kernel", "image"),
    ("labels", "label"),
    ("max_throttle", "migration-throttle"),
    ("max_throttle", "throttle"),
    ("memory", "memory-size"),
    ("memory_target", "memory"),
    ("new_password", "password-file"),
    ("recovery_key", "key"),
    ("remove_labels", "no-label"),
    ("set_labels", "label"),
    ("smtp_server", "smtp"),
    ("subject", "of"),
    ("time", "at"),
    ("times", "at"),
    ("vni", "vxlan"),
];

/// Rewords `failure` if one of the options in `command_line` has set its field. JSON keeps the field, which programs compare.
pub fn reword(failure: &mut CliError, command_line: &[String], json: bool) {
    let name = failure.field.rsplit('.').next().unwrap_or_default();
    let without_unit =
        |(ending, units): &(&str, &'static [Unit])| Some((name.strip_suffix(*ending)?, *units));
    let (stem, units) = UNITS.iter().find_map(without_unit).unwrap_or((name, &[]));
    let Some(option) = typed_option(stem, command_line) else {
        return;
    };
    failure.message = reworded(&failure.message, [failure.field.as_str(), name], &option, units);
    if !json {
        failure.field = option;
    }
}

fn typed_option(stem: &str, command_line: &[String]) -> Option<String> {
    let aliases = ALIASES.iter().filter(|(field, _)| *field == stem);
    let singular = stem.strip_suffix('s').unwrap_or(stem);
    let names = aliases.map(|(_, option)| *option).chain([stem, singular]);
    names
        .filter(|name| !name.is_empty())
        .map(|name| format!("--{}", name.replace('_', "-")))
        .find(|option| {
            let mut typed = command_line.iter().filter_map(|word| word.split('=').next());
            typed.any(|word| word == option.as_str())
        })
}

/// Replaces the `names` of a field with `option`, and gives a unit to the values after it. Quoted text is the user's, and stays.
fn reworded(message: &str, names: [&str; 2], option: &str, units: &[Unit]) -> String {
    let words: Vec<&str> = message.split(' ').collect();
    let (mut is_quoted, mut is_about_field) = (false, false);
    let mut shown = Vec::new();
    for (index, whole) in words.iter().copied().enumerate() {
        let word = whole.trim_end_matches([',', ':', ';']);
        let punctuation = &whole[word.len()..];
        let next = words.get(index + 1).copied().filter(|_| punctuation.is_empty());
        // A name of one word, such as `host`, is mostly an ordinary word of the sentence.
        let is_name =
            names.contains(&word) && (word.contains(['_', '.']) || (index == 0 && next == Some("must")));
        // Any other word after a number is what the number counts.
        let is_value =
            is_about_field && next.is_none_or(|next| ["and", "are", "is", "or", "to"].contains(&next));
        let replacement = if is_quoted {
            None
        } else if is_name {
            is_about_field = true;
            Some(option.to_owned())
        } else {
            let number = word.parse::<u64>().ok().filter(|_| is_value);
            number.and_then(|number| with_unit(number, units))
        };
        shown.push(replacement.map_or_else(|| whole.to_owned(), |new| new + punctuation));
        is_quoted ^= whole.replace("\\\"", "").matches('"').count() % 2 == 1;
        is_about_field &= !punctuation.contains(';');
    }
    shown.join(" ")
}

/// `value` in the largest unit that needs no rounding, so that a value beyond a limit never reads like the limit.
fn with_unit(value: u64, units: &[Unit]) -> Option<String> {
    let (unit, size) = units
        .iter()
        .find(|(_, size)| value >= *size && value.is_multiple_of(*size))?;
    Some(format!("{} {unit}", value / size))
}

#[cfg(test)]
mod tests {
    use drover_proto::{ApiError, Code};

    use super::*;

    /// The message and the field of a refusal, after `ctl` was called with `line`.
    fn shown(line: &str, field: &str, message: &str) -> (String, String) {
        let mut failure = CliError::from(ApiError::new(Code::InvalidArgument, message).field(field));
        let command_line: Vec<String> = line.split(' ').map(str::to_owned).collect();
        reword(&mut failure, &command_line, false);
        (failure.message, failure.field)
    }

    #[test]
    fn refusal_names_the_typed_option_and_its_unit() {
        for (line, field, message, expected) in [
            (
                "events --of web",
                "subject",
                "subject must be KIND/NAME",
                "--of must be KIND/NAME",
            ),
            (
                "vm set web1 --memory 8M",
                "memory_target_mib",
                "memory_target_mib must be between 16 and 2048, the memory of web1, got 8",
                "--memory must be between 16 MiB and 2 GiB, the memory of web1, got 8 MiB",
            ),
            (
                "vm set web1 --memory 1G --memory-size=8M",
                "memory_mib",
                "memory_mib must be at least 16, got 8",
                "--memory-size must be at least 16 MiB, got 8 MiB",
            ),
            (
                "cluster set --lease 3601s",
                "settings.lease_ms",
                "settings.lease_ms is 3601000, at most 3600000 is allowed; there are 3",
                "--lease is 3601 s, at most 1 h is allowed; there are 3",
            ),
            (
                "backup policy create p --at x",
                "policy.times",
                "invalid time \"a policy.times b\" in policy.times: expected 1 to 24 times",
                "invalid time \"a policy.times b\" in --at: expected 1 to 24 times",
            ),
            (
                "vm set a --vcpus 200",
                "vcpus",
                "vcpus must be between 1 and 128, got 200",
                "--vcpus must be between 1 and 128, got 200",
            ),
            ("vm set a --host b", "host", "host b is down", "host b is down"),
        ] {
            assert_eq!(shown(line, field, message).0, expected);
        }
    }

    #[test]
    fn field_stays_unless_a_typed_option_has_set_it() {
        assert_eq!(shown("vm create a --disk b", "spec.disks", "").1, "--disk");
        let message = "spec.memory_mib is 4";
        let unchanged = (message.to_owned(), "spec.memory_mib".to_owned());
        assert_eq!(shown("vm create a", "spec.memory_mib", message), unchanged);
        assert_eq!(shown("vm start -- a", "", "").1, "");
    }
}
