//! The results of tests, and the rule for skips.
//!
//! A test that cannot run prints `SKIPPED: capability: reason` and returns. That counts as a skip only if the runner's own
//! probe finds the capability missing. Any other skip is a failure.

use std::collections::BTreeMap;

use drover_capabilities::Capability;

use crate::Outcome;

/// Characters of a failure's reason in the report, which must stay readable in the tail of a CI log.
const REASON_CHARS_MAX: usize = 600;

/// The result of one test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// It ran and found nothing wrong.
    Passed,
    /// It failed, crashed or was killed at its timeout; with the reason.
    Failed(String),
    /// It could not run, because this capability is missing.
    Skipped(Capability),
}

impl From<Outcome<()>> for TestResult {
    fn from(outcome: Outcome<()>) -> Self {
        outcome.map_or_else(Self::Failed, |()| Self::Passed)
    }
}

impl TestResult {
    /// The result of a test that skipped itself with `reason`.
    pub fn of_skip(reason: &str, is_missing: impl Fn(Capability) -> bool) -> Self {
        let name = reason.split(':').next().unwrap_or_default().trim();
        match Capability::parse(name) {
            Some(capability) if is_missing(capability) => Self::Skipped(capability),
            Some(_) => Self::Failed(format!("skipped although this machine has {name}: {reason}")),
            None => Self::Failed(format!("skipped without naming a capability: {reason}")),
        }
    }

    /// The result of one Rust test whose process succeeded with this output.
    pub fn of_output(output: &str, is_missing: impl Fn(Capability) -> bool) -> Self {
        // A filter that matches nothing succeeds too, and so does an ignored test.
        let count = output.lines().rfind(|line| line.starts_with("test result: "));
        if !count.is_some_and(|count| count.starts_with("test result: ok. 1 passed;")) {
            return Self::Failed("the test binary did not report one passed test".to_owned());
        }
        let reasons = output
            .lines()
            .filter_map(|line| Some(line.split_once("SKIPPED")?.1));
        let mut result = Self::Passed;
        for reason in reasons {
            result = Self::of_skip(reason.trim_start_matches([':', ' ']), &is_missing);
            if matches!(result, Self::Failed(_)) {
                break;
            }
        }
        result
    }
}

/// The results of all tests of a run, by id.
#[derive(Debug, Default)]
pub struct TestSummary {
    pub tests: BTreeMap<String, TestResult>,
}

impl TestSummary {
    /// Whether no test failed.
    pub fn is_green(&self) -> bool {
        !self
            .tests
            .values()
            .any(|result| matches!(result, TestResult::Failed(_)))
    }

    /// The failed tests, the number of skips for each capability, and the closing line.
    pub fn report(&self) -> String {
        let (mut text, mut passed, mut failed) = (String::new(), 0, 0);
        let mut skips: BTreeMap<Capability, usize> = BTreeMap::new();
        for (id, result) in &self.tests {
            match result {
                TestResult::Passed => passed += 1,
                TestResult::Failed(why) => {
                    failed += 1;
                    let reason = why.lines().next().unwrap_or_default();
                    text += &format!("failed: {id}: {reason:.REASON_CHARS_MAX$}\n");
                }
                TestResult::Skipped(capability) => *skips.entry(*capability).or_default() += 1,
            }
        }
        for (capability, count) in &skips {
            let reason = capability
                .missing()
                .unwrap_or_else(|| "missing in the emulated host".to_owned());
            text += &format!("skipped for {} ({reason}): {count}\n", capability.name());
        }
        let skipped: usize = skips.values().sum();
        text + &format!("{passed} passed, {failed} failed, {skipped} skipped")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "test result: ok. 1 passed; 0 failed; 0 ignored";

    fn without_kvm(output: &str) -> TestResult {
        TestResult::of_output(output, |capability| capability == Capability::Kvm)
    }

    #[test]
    fn a_skip_counts_only_for_a_capability_that_the_runner_finds_missing() {
        let skip = |lines: &str| without_kvm(&format!("test one ... {lines}\nok\n{PASSED}\n"));
        assert_eq!(skip("noise"), TestResult::Passed);
        assert_eq!(
            skip("SKIPPED: kvm: no device"),
            TestResult::Skipped(Capability::Kvm)
        );
        for (lines, reason) in [
            ("SKIPPED: root: not root", "although this machine has root"),
            ("SKIPPED: postcopy_unavailable", "without naming a capability"),
            ("SKIPPED", "without naming a capability"),
            ("SKIPPED: too fast\nSKIPPED: kvm: no device", "too fast"),
        ] {
            let result = skip(lines);
            assert!(
                matches!(&result, TestResult::Failed(why) if why.contains(reason)),
                "{result:?}"
            );
        }
    }

    #[test]
    fn a_binary_that_ran_no_test_has_failed() {
        let ignored = "test result: ok. 0 passed; 0 failed; 1 ignored";
        for output in ["", ignored, &format!("{PASSED}\n{ignored}")] {
            assert!(matches!(without_kvm(output), TestResult::Failed(_)), "{output}");
        }
    }

    #[test]
    fn the_report_names_failures_and_ends_with_the_counts() {
        let tests = [
            ("a", TestResult::Passed),
            ("b", TestResult::Failed("timed out\ndetails".to_owned())),
            ("c", TestResult::Skipped(Capability::Kvm)),
            ("d", TestResult::Skipped(Capability::Kvm)),
        ];
        let summary = TestSummary {
            tests: tests.map(|(id, result)| (id.to_owned(), result)).into(),
        };
        let report = summary.report();
        assert!(!summary.is_green());
        assert!(
            report.starts_with("failed: b: timed out\nskipped for kvm"),
            "{report}"
        );
        assert!(report.ends_with(": 2\n1 passed, 1 failed, 2 skipped"), "{report}");
    }
}
