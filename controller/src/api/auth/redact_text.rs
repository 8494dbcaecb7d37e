//! The filter for untyped messages: those that were stored below feature level 3. `render` handles all others.
//!
//! A VM's name can be any word. So names are found by the words around them, and the result of a placement, which can say
//! anything about a host, is replaced by a list of its causes. The lists have the wording of those messages: do not extend
//! them for new ones.

use drover_proto::Code;

pub(super) const HIDDEN: &str = "(hidden)";

/// Prefix of a placement error, which other messages and events quote.
const NO_HOST: &str = "no suitable host for ";
/// Phrases that start a placement error. The text up to the next colon names only the caller's VM and its target.
const INTRODUCTIONS: [&str; 5] = [
    NO_HOST,
    " cannot take ",
    "cannot start ",
    "cannot resize ",
    " runs on ",
];

/// Phrases in a placement error, each with the cause that is shown instead.
const CAUSES: [(&str, &str); 22] = [
    ("not enough memory", "not enough memory"),
    ("not enough vCPUs", "not enough vCPUs"),
    (
        "the policy requires",
        "the cluster must keep spare capacity for host failures",
    ),
    (" anti-affinity group ", "an anti-affinity rule is not met"),
    (" affinity group ", "an affinity rule is not met"),
    ("label ", "a required host label is missing"),
    ("is pinned to ", "the VM is pinned to another host"),
    ("already runs there", "current host"),
    ("lease expired", "host down"),
    ("in quarantine", "host in quarantine"),
    ("uncordon it", "host cordoned"),
    ("image ", "an image is missing or unusable"),
    ("pool \"", "a pool is missing"),
    ("with volume ", "a shared volume cannot move"),
    ("snapshots cannot move", "a volume with snapshots cannot move"),
    ("NBD exports", "NBD exports are unavailable"),
    ("network ", "a network is unavailable"),
    ("CPU features", "CPU features are missing"),
    ("CPU from ", "the CPU is from another vendor"),
    (" firmware; ", "firmware is missing"),
    ("; upgrade ", "host needs an upgrade"),
    ("no hosts are registered", "no hosts are registered"),
];

/// The words before and after the name of a VM in a message about another object.
const NAMES: [(&str, &str); 12] = [
    (" is used by VM ", ";"),
    ("the restore of ", ""),
    ("VM ", " uses its volume "),
    ("VM ", " has it now"),
    ("VM ", " has volume "),
    ("VM ", " has the NIC "),
    ("VM ", " was started"),
    ("VM ", " runs with it"),
    ("VM ", " may be running with "),
    ("could run VM ", ";"),
    ("runs ", ", anti-affinity group "),
    ("does not run ", ", affinity group "),
];

/// The words before and after a capacity figure in a message.
const FIGURES: [(&str, &str); 2] = [(" has ", " MiB free"), ("VMs and snapshots use ", " of ")];

/// The message for a caller who sees only some VMs. `code` is empty if the message has none.
pub(super) fn redacted(code: &str, message: &str, sees_vm: impl Fn(&str) -> bool) -> String {
    let mut text = message.to_owned();
    if code == Code::NoHostFits.as_str() || message.contains(NO_HOST) {
        let found = INTRODUCTIONS.iter().filter_map(|words| message.find(words)).min();
        // Ignore a match after "cordoned (", where it may be part of the cordon reason.
        let found = found.filter(|at| !message[..*at].contains("cordoned ("));
        let end = found.and_then(|at| Some(at + message[at..].find(": ")? + 2));
        let (introduction, result) = message.split_at(end.unwrap_or(0));
        text = format!("{introduction}{}", placement_causes(result));
    }
    for phrase in NAMES {
        hide(&mut text, phrase, &sees_vm);
    }
    for phrase in FIGURES {
        hide(&mut text, phrase, |_| false);
    }
    text
}

/// Lists why no host fits a VM, without quoting any text of `result`.
fn placement_causes(result: &str) -> String {
    // Remove the cordon reason, which is free text and could match any phrase in `CAUSES`.
    let (start, end) = (result.find("cordoned ("), result.find("); uncordon it"));
    if let Some((start, end)) = start.zip(end).filter(|(start, end)| start < end) {
        return placement_causes(&format!("{}{}", &result[..start], &result[end + 1..]));
    }
    let found = CAUSES.iter().filter(|(words, _)| result.contains(words));
    let causes: Vec<&str> = found.map(|(_, cause)| *cause).collect();
    match causes.is_empty() {
        true => "not suitable for this VM; a viewer of the whole cluster sees why".to_owned(),
        false => causes.join("; "),
    }
}

/// Hides each name or number between `before` and `after`, unless `stays` returns true for it.
fn hide(text: &mut String, (before, after): (&str, &str), stays: impl Fn(&str) -> bool) {
    let mut start = 0;
    while let Some(at) = text[start..].find(before) {
        start += at + before.len();
        let rest = text[start..].trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-');
        let word = start..text.len() - rest.len();
        if !word.is_empty() && rest.starts_with(after) && !stays(&text[word.clone()]) {
            text.replace_range(word, HIDDEN);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn name_is_hidden_only_where_it_refers_to_a_vm() {
        let message = "volume db is used by VM db; only read-only disks can share a volume";
        assert_eq!(redacted("", message, |_| true), message);
        assert_eq!(
            redacted("", message, |_| false),
            message.replace("VM db", "VM (hidden)")
        );
    }

    #[test]
    fn truncated_placement_error_keeps_only_its_causes() {
        let message = "no suitable host for web (1 vCPUs, 64 MiB): h1: not enough memory: 7 of 99 MiB free; h2: runs secr";
        assert_eq!(
            redacted("", message, |_| true),
            "no suitable host for web (1 vCPUs, 64 MiB): not enough memory"
        );
    }

    #[test]
    fn cordon_reason_is_always_redacted() {
        let message = "h1: cordoned (secret runs on it: wait); uncordon it with `ctl host uncordon h1`";
        assert_eq!(redacted("no_host_fits", message, |_| true), "host cordoned");
        let message = message.replace("secret runs on it: wait", "network card");
        assert_eq!(redacted("no_host_fits", &message, |_| true), "host cordoned");
    }

    proptest! {
        #[test]
        fn a_name_is_hidden_within_any_text(head in ".{0,20}", tail in ".{0,20}", (before, after) in prop::sample::select(NAMES.to_vec())) {
            let message = format!("{head} {before}secret-1{after} {tail}").repeat(2);
            prop_assert!(!redacted("", &message, |_| false).contains("secret-1"));
        }
    }
}
