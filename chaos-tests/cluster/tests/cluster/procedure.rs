//! A section of the manual, typed on the machines of a [`Lab`].
//!
//! The section's code blocks are its steps. A test must take all of them in order, so a page cannot gain a step that no test
//! knows. A block is a command, `$ command` followed by its output, or JSON with fields of a configuration file.

use std::collections::VecDeque;
use std::{fs, thread};

use drover_chaos_cluster::{await_within, wait_timeout};
use serde_json::{Map, Value};

use crate::lab::{Lab, repository};

/// The longest wait, the recovery of a restored cluster, takes half the usual timeout on an idle machine.
const TIMEOUT_FACTOR: u32 = 3;

pub struct Procedure<'a> {
    lab: &'a Lab,
    text: String,
    steps: VecDeque<String>,
}

impl<'a> Procedure<'a> {
    /// Reads a section of a page in `docs/`. `changes` replace words of the page's example by those of the test.
    pub fn read(lab: &'a Lab, page: &str, heading: &str, changes: &[(&str, &str)]) -> Self {
        println!("== {page}: {heading}");
        let whole = fs::read_to_string(repository().join("docs").join(page)).expect("the page");
        let section = whole
            .split("\n## ")
            .find(|section| section.lines().next() == Some(heading));
        let section = section.unwrap_or_else(|| panic!("{page} has no section {heading:?}"));
        let text = changes
            .iter()
            .fold(section.to_owned(), |text, (from, to)| text.replace(from, to));
        let blocks = text.split("```").skip(1).step_by(2);
        let steps = blocks
            .map(|block| block.trim_start_matches("json").trim().to_owned())
            .collect();
        Self { lab, text, steps }
    }

    /// Takes the next step, which must be a command that begins with `start`.
    #[track_caller]
    pub fn take(&mut self, start: &str) -> Step {
        let block = self.steps.pop_front().unwrap_or_default();
        let prompted = block.strip_prefix("$ ").and_then(|rest| rest.split_once('\n'));
        let (command, shown) = prompted.unwrap_or((&block, ""));
        assert!(
            command.starts_with(start),
            "the next step is {command:?}, expected {start:?}"
        );
        // The machines have no terminal for the prompt.
        let answer = if command.contains("confirm-off") || command.contains("restore --end") {
            " --yes"
        } else {
            ""
        };
        Step {
            command: format!("{command}{answer}"),
            shown: shown.to_owned(),
        }
    }

    /// Leaves out the next command, whose condition does not hold.
    #[track_caller]
    pub fn skip(&mut self, start: &str) {
        self.take(start);
    }

    /// Types the next command once; its output.
    #[track_caller]
    pub fn run(&mut self, machine: &str, start: &str) -> String {
        self.take(start).run(self.lab, machine)
    }

    /// Repeats the next command until it succeeds, prints what the page shows, and `fits`.
    #[track_caller]
    pub fn repeat(&mut self, machine: &str, start: &str, fits: impl Fn(&str) -> bool) {
        let step = self.take(start);
        self.await_output(machine, &step.command, |said| {
            step.missing_word(said).is_none() && fits(said)
        });
    }

    /// Takes the next step, which must be JSON: a whole object, or only its fields.
    #[track_caller]
    pub fn fields(&mut self) -> Map<String, Value> {
        let block = self.steps.pop_front().unwrap_or_default();
        let object = if block.starts_with('{') {
            block
        } else {
            format!("{{{block}}}")
        };
        serde_json::from_str(&object).unwrap_or_else(|error| panic!("{object}: {error}"))
    }

    /// Waits until `command` prints `word` at least `count` times. The section's text must name both.
    #[track_caller]
    pub fn verify(&self, machine: &str, command: &str, word: &str, count: usize) {
        self.assert_mentions(word);
        let is_word = |found: &&str| *found == word;
        self.verify_that(machine, command, |said| {
            said.split_whitespace().filter(is_word).count() >= count
        });
    }

    /// Waits until the output of `command` `fits`. The section's text must name the command.
    #[track_caller]
    pub fn verify_that(&self, machine: &str, command: &str, fits: impl Fn(&str) -> bool) {
        self.assert_mentions(command);
        self.await_output(machine, command, fits);
    }

    #[track_caller]
    fn assert_mentions(&self, code: &str) {
        assert!(
            self.text.contains(&format!("`{code}`")),
            "no `{code}` in: {}",
            self.text
        );
    }

    fn await_output(&self, machine: &str, command: &str, fits: impl Fn(&str) -> bool) {
        let what = format!("{machine}: {command}");
        let said = await_within(wait_timeout() * TIMEOUT_FACTOR, &what, || {
            match self.lab.try_on(machine, command) {
                (true, said) if fits(&said) => Ok(said),
                (_, said) => Err(said),
            }
        });
        println!("{machine}# {command}\n{said}");
    }
}

impl Drop for Procedure<'_> {
    fn drop(&mut self) {
        assert!(
            self.steps.is_empty() || thread::panicking(),
            "the test has left out these steps: {:?}",
            self.steps
        );
    }
}

/// A command of a page, and the output that the page shows.
pub struct Step {
    pub command: String,
    shown: String,
}

impl Step {
    /// Types the command, which must succeed and print what the page shows; its output.
    #[track_caller]
    pub fn run(&self, lab: &Lab, machine: &str) -> String {
        let said = lab.on(machine, &self.command);
        println!("{machine}# {}\n{said}", self.command);
        assert_eq!(self.missing_word(&said), None, "the page shows: {}", self.shown);
        said
    }

    /// A word of the shown output that `said` lacks. Words with digits are examples.
    fn missing_word(&self, said: &str) -> Option<&str> {
        let words = self.shown.split_whitespace();
        words
            .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
            .map(|word| word.trim_matches(|c: char| !c.is_ascii_alphabetic()))
            .find(|word| !said.contains(word))
    }
}
