//! Which suite a test belongs to, and what a suite means on this machine.

use drover_capabilities::Capability;

use super::job::Load;
use super::suites::{Content, Entry, IGNORED, Suite, Tier};
use crate::Outcome;

/// The capabilities that all cluster tests with guests need.
const CLUSTER: [Capability; 4] = [
    Capability::Kvm,
    Capability::Namespaces,
    Capability::Ip,
    Capability::Nft,
];

impl Suite {
    /// Its tier on this machine.
    pub fn tier_here(&self) -> Tier {
        match self.tier {
            Tier::Fallback if CLUSTER.iter().any(|need| need.missing().is_some()) => Tier::Default,
            Tier::Fallback => Tier::Rotating,
            tier => tier,
        }
    }

    fn entries(&self) -> &'static [Entry] {
        match self.content {
            Content::Tests(entries) => entries,
            Content::WithoutKvm(_) | Content::Emulated(_) | Content::Jobs(_) => &[],
        }
    }

    /// Whether it has Rust tests that book only a part of a processor.
    pub fn shares_processors(&self) -> bool {
        self.entries().iter().any(|entry| entry.load < Load::Guest)
    }

    /// Whether `word` is the suite's name, or the part of it before a hyphen.
    pub fn is_named(&self, word: &str) -> bool {
        let rest = self.name.strip_prefix(word);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    }

    /// Whether it adds anything to the other suites on this machine.
    pub fn is_needed_here(&self) -> bool {
        !matches!(self.content, Content::WithoutKvm(_)) || Capability::Kvm.missing().is_some()
    }
}

/// The suite and entry of the test `id`; `None` if it has none or is not a test.
pub fn place_of<'a>(suites: &'a [Suite], id: &str) -> Option<(&'a Suite, &'a Entry)> {
    let entries = suites
        .iter()
        .flat_map(|suite| suite.entries().iter().map(move |entry| (suite, entry)));
    entries
        .filter(|(_, entry)| id.starts_with(entry.prefix) && !IGNORED.contains(&id))
        .max_by_key(|(_, entry)| entry.prefix.len())
}

/// Checks that every test is in a suite, and that every entry matches a test.
pub fn check_complete(suites: &[Suite], ids: &[&str]) -> Outcome<()> {
    let homeless = ids
        .iter()
        .filter(|id| place_of(suites, id).is_none() && !IGNORED.contains(id));
    let mut problems: Vec<String> = homeless
        .map(|id| format!("the test {id:?} is in no suite"))
        .collect();
    for suite in suites {
        let repeated = match suite.content {
            Content::WithoutKvm(prefixes) | Content::Emulated(prefixes) => prefixes,
            _ => &[],
        };
        for prefix in suite.entries().iter().map(|entry| &entry.prefix).chain(repeated) {
            if !ids.iter().any(|id| id.starts_with(prefix)) {
                problems.push(format!("no test matches {prefix:?} of the suite {}", suite.name));
            }
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!(
        "edit xtask/src/testing/suites.rs:\n{}",
        problems.join("\n")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn suite(name: &'static str, entries: &'static [Entry]) -> Suite {
        Suite {
            name,
            tier: Tier::Rotating,
            minutes: 1,
            content: Content::Tests(entries),
        }
    }

    const SUITES: [Suite; 3] = [
        suite("a-one", &[Entry::new("a kills::one", Load::Light)]),
        suite("a-all", &[Entry::new("a kills::", Load::Light)]),
        suite("b", &[Entry::new("b ", Load::Light)]),
    ];

    #[test]
    fn the_longest_prefix_decides_a_tests_suite() {
        let name = |id| Some(place_of(&SUITES, id)?.0.name);
        assert_eq!(name("a kills::one_test"), Some("a-one"));
        assert_eq!(name("a kills::other"), Some("a-all"));
        assert_eq!(name("a drains::one"), None);
    }

    #[test]
    fn a_test_without_a_suite_and_an_entry_without_a_test_are_errors() {
        assert_eq!(
            check_complete(&SUITES, &["a kills::one", "b x", IGNORED[0]]),
            Ok(())
        );
        let why = check_complete(&SUITES, &["a kills::one", "c x"]).unwrap_err();
        assert!(why.contains(r#""c x" is in no suite"#), "{why}");
        assert!(why.contains(r#"no test matches "b ""#), "{why}");
    }

    #[test]
    fn a_suite_is_named_whole_or_up_to_a_hyphen() {
        assert_eq!(
            ["a", "a-one", "a-o", ""].map(|word| SUITES[0].is_named(word)),
            [true, true, false, false]
        );
    }
}
