//! The model of leases and witnesses in `chaos-tests/model`, checked with Spin.
//!
//! Spin turns each configuration into a C program, pan, which searches its states. Pan exits with 0 whatever it finds, so
//! its output decides.

use std::fs;
use std::path::Path;

use drover_capabilities::Capability;

use super::Context;
use super::job::{Job, Load};
use super::process::Slot;
use super::suites::minutes;
use crate::Outcome;
use crate::tool::{ROOT, command};

const CONFIGURATIONS: &str = include_str!("../../../chaos-tests/model/configurations.txt");

/// Only assertions, breadth first, so that a violation has the shortest trail. The memory limit is in MiB.
const PAN_OPTIONS: [&str; 4] = ["-DSAFETY", "-DBFS", "-DNOREDUCE", "-DMEMLIM=2048"];

/// One search.
struct Configuration {
    /// The file's name without `.pml`.
    model: &'static str,
    /// The assertion that must fail, if any.
    violation: Option<&'static str>,
    macros: Vec<&'static str>,
}

impl Configuration {
    fn name(&self, separator: &str) -> String {
        [&[self.model][..], &self.macros[..]].concat().join(separator)
    }
}

fn configurations() -> impl Iterator<Item = Configuration> {
    CONFIGURATIONS.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        Some(Configuration {
            model: words.next().filter(|word| !word.starts_with('#'))?,
            violation: words.next().filter(|word| *word != "-"),
            macros: words.collect(),
        })
    })
}

/// One job for each configuration.
pub fn jobs(context: &Context) -> Vec<Job<'_>> {
    let job = |configuration: Configuration| {
        let id = format!("model {}", configuration.name(" "));
        let folder = context.target.join("xtask/model").join(configuration.name("-"));
        Job::new(&id, Load::Guest, move |slot| {
            search(slot, &configuration, &folder)
                .and_then(|output| check(&output, configuration.violation))
                .into()
        })
        .needing(&[Capability::Spin])
    };
    configurations().map(job).collect()
}

/// Builds pan in `folder`, and returns its output.
fn search(slot: &Slot, configuration: &Configuration, folder: &Path) -> Outcome<String> {
    // Spin can reject a model and exit with 0. The program of an earlier run must not pass in its place.
    let _ = fs::remove_dir_all(folder);
    fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let macros: Vec<String> = configuration
        .macros
        .iter()
        .map(|text| format!("-D{text}"))
        .collect();
    let mut spin = command("spin", &macros);
    spin.arg("-a")
        .arg(format!("{ROOT}/chaos-tests/model/{}.pml", configuration.model));
    // Optimising takes longer than a search that ends at a violation.
    let level = if configuration.violation.is_some() {
        "-O0"
    } else {
        "-O1"
    };
    let mut gcc = command("gcc", &[level, "-w", "-o", "pan", "pan.c"]);
    gcc.args(PAN_OPTIONS);
    for mut step in [spin, gcc] {
        slot.run(step.current_dir(folder), minutes(5))?.success()?;
    }
    let mut pan = command(folder.join("pan"), &["-n"]);
    slot.run(pan.current_dir(folder), minutes(10))?.success()
}

/// Succeeds if pan has found the `expected` violation, or has searched all states and found none.
fn check(output: &str, expected: Option<&str>) -> Outcome<()> {
    let found = output.lines().find_map(|line| {
        let (_, rest) = line.split_once(" assertion violated ")?;
        rest.split(" (at depth").next()
    });
    match (found, expected) {
        (Some(found), _) if Some(found) == expected => Ok(()),
        (Some(found), _) => Err(format!("unexpected violation of {found}")),
        (None, _) if !is_complete(output) => Err("the search did not cover all states".to_owned()),
        (None, Some(expected)) => Err(format!("expected a violation of {expected}, found none")),
        (None, None) => Ok(()),
    }
}

fn is_complete(output: &str) -> bool {
    let cut_short = ["Search not completed", "max search depth too small"];
    output.contains("Full statespace search")
        && output.lines().any(|line| line.ends_with(", errors: 0"))
        && !cut_short.iter().any(|warning| output.contains(warning))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Output of Spin 6.5.2, up to the number of states.
    const COMPLETE: &str = "\
Depth=      10 States=    3e+03 Transitions=  1.3e+04 Memory=   128.488\t

(Spin Version 6.5.2 -- 6 December 2019)
\t+ Breadth-First Search

Full statespace search for:
\tnever claim         \t- (none specified)
\tassertion violations\t+
\tcycle checks       \t- (disabled by -DSAFETY)
\tinvalid end states\t+

State-vector 60 byte, depth reached 19, errors: 0
     7378 states, stored
";

    const VIOLATED: &str = "\
Depth=      10 States= 8.76e+03 Transitions= 4.01e+04 Memory=   129.270\tt=     0.08 R=   1e+05
pan:1: assertion violated one_runner (at depth 11)
pan: wrote restore.pml.trail

(Spin Version 6.5.2 -- 6 December 2019)
Warning: Search not completed
\t+ Breadth-First Search

Full statespace search for:
\tnever claim         \t- (none specified)
\tassertion violations\t+
\tcycle checks       \t- (disabled by -DSAFETY)
\tinvalid end states\t+

State-vector 60 byte, depth reached 11, errors: 1
    14071 states, stored
";

    const TOO_DEEP: &str = "\
error: max search depth too small

(Spin Version 6.5.2 -- 6 December 2019)
\t+ Breadth-First Search

Full statespace search for:
\tnever claim         \t- (none specified)
\tassertion violations\t+
\tcycle checks       \t- (disabled by -DSAFETY)
\tinvalid end states\t+

State-vector 60 byte, depth reached 3, errors: 0
      105 states, stored
";

    const OUT_OF_MEMORY: &str = "\
pan: reached -DMEMLIM bound
\t1.35242e+08 bytes used
\t102400 bytes more needed
\t1.35266e+08 bytes limit
hint: to reduce memory, recompile with
  -DCOLLAPSE # good, fast compression, or
  -DMA=60   # better/slower compression, or
  -DHC # hash-compaction, approximation
  -DBITSTATE # supertrace, approximation

(Spin Version 6.5.2 -- 6 December 2019)
Warning: Search not completed
\t+ Breadth-First Search

Full statespace search for:
\tnever claim         \t- (none specified)
\tassertion violations\t+
\tcycle checks       \t- (disabled by -DSAFETY)
\tinvalid end states\t+

State-vector 60 byte, depth reached 9, errors: 0
     6718 states, stored
";

    #[test]
    fn a_complete_search_passes_only_if_no_violation_is_expected() {
        assert_eq!(check(COMPLETE, None), Ok(()));
        assert_eq!(
            check(COMPLETE, Some("one_runner")),
            Err("expected a violation of one_runner, found none".to_owned())
        );
    }

    #[test]
    fn a_violation_passes_only_if_it_is_the_expected_one() {
        assert_eq!(check(VIOLATED, Some("one_runner")), Ok(()));
        for expected in [None, Some("one"), Some("off_means_off")] {
            assert_eq!(
                check(VIOLATED, expected),
                Err("unexpected violation of one_runner".to_owned())
            );
        }
    }

    #[test]
    fn a_search_that_is_cut_short_fails() {
        for output in [TOO_DEEP, OUT_OF_MEMORY, ""] {
            assert_eq!(
                check(output, None),
                Err("the search did not cover all states".to_owned())
            );
        }
    }

    #[test]
    fn every_weakened_rule_and_goal_has_a_configuration_that_must_fail() {
        let failing = configurations().filter(|configuration| configuration.violation.is_some());
        let macros: Vec<&str> = failing.flat_map(|configuration| configuration.macros).collect();
        for entry in fs::read_dir(Path::new(ROOT).join("chaos-tests/model")).unwrap() {
            let text = fs::read_to_string(entry.unwrap().path()).unwrap();
            for (call, option) in [("WEAK(", "WEAKEN"), ("GOAL(", "REACH")] {
                for rest in text.split(call).skip(1) {
                    let name = rest.split([')', ',']).next().unwrap();
                    // `checks.inc` defines the two macros, with parameters in lower case.
                    let is_exempt = name == "NOTHING" || name.starts_with(char::is_lowercase);
                    let wanted = format!("{option}={name}");
                    assert!(
                        is_exempt || macros.contains(&wanted.as_str()),
                        "{wanted} is missing"
                    );
                }
            }
        }
    }
}
