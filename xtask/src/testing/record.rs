//! The record of passed jobs, from which `cargo xtask test --all` resumes.
//!
//! Its first line identifies the sources, and a record of other sources is discarded. Each further line is a JSON array:
//! the id of a job and those of its tests. Jobs with a failed or skipped test are not recorded, so they run again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;

use super::job::Results;
use super::summary::TestResult;
use crate::Outcome;
use crate::tool::{ROOT, ask, git};

/// The record's file, open for appending.
pub struct Record(File);

/// The ids of the tests of each passed job.
pub type Passed = BTreeMap<String, Vec<String>>;

impl Record {
    /// Opens the record, and returns the jobs that have passed with `sources`. With `None` it is emptied.
    pub fn open(path: &Path, sources: Option<&str>) -> Outcome<(Self, Passed)> {
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        let text = fs::read_to_string(path).unwrap_or_default();
        let mut lines = text.lines();
        let mut passed = Passed::new();
        if sources.is_some() && lines.next() == sources {
            // The last line may be cut short by a kill.
            for (job, tests) in
                lines.filter_map(|line| serde_json::from_str::<(String, Vec<String>)>(line).ok())
            {
                passed.insert(job, tests);
            }
            // A later failure withdraws a pass.
            passed.retain(|_, tests| !tests.is_empty());
        } else {
            fs::write(path, sources.unwrap_or_default()).map_err(failed)?;
        }
        let mut file = File::options().append(true).open(path).map_err(failed)?;
        writeln!(file).map_err(failed)?;
        Ok((Self(file), passed))
    }

    /// Records the end of a job.
    pub fn add(&mut self, job: &str, results: &Results) {
        let has_passed = results.iter().all(|(_, result)| *result == TestResult::Passed);
        let tests: Vec<&String> = results.iter().filter(|_| has_passed).map(|(id, _)| id).collect();
        let line = format!("{}\n", serde_json::json!([job, tests]));
        if let Err(error) = self.0.write_all(line.as_bytes()) {
            eprintln!("The result of {job} is not recorded: {error}");
        }
    }
}

/// A digest of all files of the working tree that git does not ignore; `None` outside a git checkout.
pub fn sources() -> Option<String> {
    let listed = ask(&mut git(&[
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ]))
    .ok()?;
    let mut paths: Vec<&str> = listed.split('\0').collect();
    paths.sort_unstable();
    let mut hasher = DefaultHasher::new();
    for path in paths {
        if let Ok(content) = fs::read(Path::new(ROOT).join(path)) {
            (path, content).hash(&mut hasher);
        }
    }
    Some(format!("sources {:016x}", hasher.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_jobs_that_last_passed_with_the_same_sources_are_resumed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        let result = |result| vec![("x".to_owned(), TestResult::Passed), ("y".to_owned(), result)];
        let jobs = |sources| {
            Record::open(&path, sources)
                .unwrap()
                .1
                .into_keys()
                .collect::<Vec<_>>()
        };
        let (mut record, _) = Record::open(&path, Some("one")).unwrap();
        record.add("passed", &result(TestResult::Passed));
        record.add(
            "skipped",
            &result(TestResult::Skipped(drover_capabilities::Capability::Kvm)),
        );
        record.add("flaky", &result(TestResult::Passed));
        record.add("flaky", &result(TestResult::Failed(String::new())));
        record.0.write_all(br#"["cut", ["#).unwrap();

        let (mut record, _) = Record::open(&path, Some("one")).unwrap();
        record.add("later", &result(TestResult::Passed));
        assert_eq!(jobs(Some("one")), ["later", "passed"]);
        assert!(jobs(Some("two")).is_empty());
        assert!(jobs(Some("one")).is_empty());
    }
}
