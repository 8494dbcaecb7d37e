//! Marks the numbers in hosts' storage reports as capacity arguments.
//!
//! Such a report can have the free space of a pool as plain text: older agents send no arguments, and the migration
//! protocol carries none. Its wording depends on the host's version, so each number counts as a capacity.

use super::{ARGUMENTS_MAX, Messages, Text, argument, offset};
use crate::Code;
use crate::space::AFTER_FREE_SPACE;
use crate::v1::{ArgumentKind, MessageArgument};

/// Marks each number as a capacity argument in the typed `disk_unusable` messages of `report`, and in those that quote
/// the space guard. Untyped messages stay untyped.
pub fn mark_storage_figures(report: &mut impl Messages) {
    report.visit_messages(&mut |found| {
        let has_figures =
            found.code == Code::DiskUnusable.as_str() || found.message.contains(AFTER_FREE_SPACE);
        if has_figures && !found.details.is_empty() {
            *found.details = with_figures(Text::decode(found.message, found.details))
                .encode()
                .1;
        }
    });
}

/// Converts a host's plain `message`. If it quotes the space guard, each number becomes a capacity argument.
pub fn with_space_figures(message: String) -> Text {
    match message.contains(AFTER_FREE_SPACE) {
        true => with_figures(message.into()),
        false => message.into(),
    }
}

/// Marks each number in `text` as a capacity argument, except digits in names such as `host1` or `pool-2`.
fn with_figures(mut text: Text) -> Text {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
    let mut at = 0;
    for piece in text.message.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let (start, end) = (offset(at), offset(at + word.len()));
        at += piece.len();
        let is_number = !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number || text.arguments.iter().any(|it| it.start < end && it.end > start) {
            continue;
        }
        let place = text.arguments.partition_point(|it| it.start < start);
        let figure = MessageArgument {
            start,
            end,
            ..argument(ArgumentKind::Capacity)
        };
        text.arguments.insert(place, figure);
        // `encode` merges the rest of the message into one argument.
        if place >= ARGUMENTS_MAX {
            break;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Reason;
    use crate::{ApiError, text};

    fn covered(mut reason: Reason) -> Vec<String> {
        mark_storage_figures(&mut reason);
        let text = Text::from(&reason);
        let arguments = text.arguments().iter();
        arguments.map(|it| text.full()[it.bytes()].to_owned()).collect()
    }

    #[test]
    fn storage_failure_numbers_become_arguments() {
        let text = text![
            "größe of pool-2 on host1: 777 left for ",
            Text::vm("42", "u1"),
            ", not 999"
        ];
        assert_eq!(
            covered(text.clone().into_reason("disk_unusable")),
            ["777", "42", "999"]
        );
        assert_eq!(covered(text.into_reason("vmm_died")), ["42"]);
    }

    #[test]
    fn space_guard_numbers_become_arguments_for_any_code() {
        let shortage = crate::space::Space::with_fixed_reserve(7 << 20).check(9 << 20);
        let text = Text::from(format!("memory: {}", shortage.unwrap_err()));
        assert_eq!(covered(text.into_reason("snapshot_failed")), ["7", "9", "512"]);
    }

    #[test]
    fn numbers_beyond_the_argument_limit_merge_into_the_last_argument() {
        let message = "7 ".repeat(1_000) + "end";
        let arguments = covered(Text::from(message).into_reason("disk_unusable"));
        assert_eq!(arguments.len(), ARGUMENTS_MAX);
        assert!(arguments[ARGUMENTS_MAX - 1].ends_with("7 end"));
    }

    #[test]
    fn mark_storage_figures_skips_a_reason_without_details() {
        let mut reason = Reason::from(ApiError::new(Code::DiskUnusable, "777 left"));
        mark_storage_figures(&mut reason);
        assert!(reason.details.is_empty());
    }
}
