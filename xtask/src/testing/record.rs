//! The record of the suites' histories: one JSON file for each suite in the user's cache, shared by all clones.
//!
//! A writer takes the folder's lock, reads the file again, and replaces it by a rename. A damaged file counts as absent.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use drover_capabilities::Capability;
use serde_json::{Map, Value, json};

use super::history::{Histories, History, Run, Times};
use super::suites::SUITES;

/// The record.
pub struct Record {
    pub folder: PathBuf,
}

impl Record {
    /// The user's record. A user without a home has one for each clone.
    pub fn of_user() -> Self {
        let named = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let cache = named
            .filter(|path| path.is_absolute())
            .or_else(|| Some(std::env::home_dir()?.join(".cache")))
            .unwrap_or_else(|| PathBuf::from(crate::tool::ROOT).join("target"));
        Self {
            folder: cache.join("drover/suites"),
        }
    }

    /// The history of every suite of the table.
    pub fn read_all(&self) -> Histories {
        SUITES
            .iter()
            .map(|suite| (suite.name, self.read(suite.name)))
            .collect()
    }

    pub fn read(&self, suite: &str) -> History {
        let path = self.path(suite);
        let problem = match fs::read(&path).map(|bytes| decode(&bytes)) {
            Ok(Some(history)) => return history,
            Ok(None) => "the file is damaged".to_owned(),
            Err(_) if !path.exists() => return History::default(),
            Err(error) => error.to_string(),
        };
        eprintln!("{}: {problem}; the suite counts as never run", path.display());
        History::default()
    }

    /// Changes a suite's history. An error is only printed, because it says nothing about the tests.
    pub fn update(&self, suite: &str, change: impl FnOnce(&mut History)) {
        if let Err(error) = self.try_update(suite, change) {
            let folder = self.folder.display();
            eprintln!(
                "The result of {suite} is not recorded: {folder}: {error}; set XDG_CACHE_HOME to a writable folder"
            );
        }
    }

    fn try_update(&self, suite: &str, change: impl FnOnce(&mut History)) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let lock = File::create(self.folder.join("lock"))?;
        lock.lock()?;
        let mut history = self.read(suite);
        change(&mut history);
        let new = self.folder.join("new");
        fs::write(&new, format!("{:#}\n", encode(&history)))?;
        fs::rename(new, self.path(suite))
    }

    fn path(&self, suite: &str) -> PathBuf {
        self.folder.join(format!("{suite}.json"))
    }
}

fn encode(history: &History) -> Value {
    let run = |run: &Run| {
        let missing: Vec<&str> = run.missing.iter().map(|capability| capability.name()).collect();
        json!({
            "began_s": run.began_s,
            "commit": run.commit,
            "passed": run.passed,
            "failed": run.failed,
            "skipped": run.skipped,
            "missing": missing,
        })
    };
    let jobs = history.jobs.iter().map(|(id, times)| {
        let times = json!({
            "wall_ms": times.wall.as_millis(),
            "cpu_ms": times.cpu.as_millis(),
            "complete": times.is_complete,
        });
        (id.clone(), times)
    });
    json!({
        "last": history.last.as_ref().map(run),
        "last_pass": history.last_pass.as_ref().map(run),
        "cut_offs": history.cut_offs,
        "turn_s": history.turn_s,
        "jobs": jobs.collect::<Map<_, _>>(),
    })
}

fn decode(bytes: &[u8]) -> Option<History> {
    let value: Value = serde_json::from_slice(bytes).ok()?;
    let run = |run: &Value| {
        if run.is_null() {
            return Some(None);
        }
        let names = run["missing"].as_array()?.iter();
        Some(Some(Run {
            began_s: run["began_s"].as_u64()?,
            commit: run["commit"].as_str()?.to_owned(),
            passed: run["passed"].as_u64()?,
            failed: run["failed"].as_u64()?,
            skipped: run["skipped"].as_u64()?,
            // Another clone may know other capabilities.
            missing: names
                .filter_map(|name| Capability::parse(name.as_str()?))
                .collect(),
        }))
    };
    // The limit to 32 bits keeps sums from overflowing.
    let time = |ms: &Value| Some(Duration::from_millis(u32::try_from(ms.as_u64()?).ok()?.into()));
    let jobs = value["jobs"].as_object()?.iter().map(|(id, job)| {
        let times = Times {
            wall: time(&job["wall_ms"])?,
            cpu: time(&job["cpu_ms"])?,
            is_complete: job["complete"].as_bool()?,
        };
        Some((id.clone(), times))
    });
    Some(History {
        last: run(&value["last"])?,
        last_pass: run(&value["last_pass"])?,
        cut_offs: value["cut_offs"].as_u64()?,
        turn_s: value["turn_s"].as_u64()?,
        jobs: jobs.collect::<Option<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::super::history::tests::run;
    use super::*;

    #[test]
    fn a_damaged_file_counts_as_absent_and_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record {
            folder: folder.path().into(),
        };
        let times = Times {
            wall: Duration::from_millis(7),
            cpu: Duration::from_millis(3),
            is_complete: true,
        };
        let mut expected = History::default();
        expected.add(run(5, [2, 0, 1]), [("job".to_owned(), times)].into(), false);
        for damaged in [
            &b""[..],
            b"\xff\0",
            b"[]",
            br#"{"jobs": {"#,
            br#"{"jobs": {"a": 1}}"#,
            br#"{"last": {"failed": 1}, "cut_offs": 0, "turn_s": 1, "jobs": {}}"#,
        ] {
            fs::write(record.path("a"), damaged).unwrap();
            assert_eq!(record.read("a"), History::default());
            record.update("a", |history| history.clone_from(&expected));
            assert_eq!(record.read("a"), expected);
        }
    }

    #[test]
    fn concurrent_writers_lose_no_update() {
        let folder = tempfile::tempdir().unwrap();
        let record = Record {
            folder: folder.path().join("absent"),
        };
        std::thread::scope(|scope| {
            for _ in 0..40 {
                scope.spawn(|| record.update("a", |history| history.cut_offs += 1));
            }
        });
        assert_eq!(record.read("a").cut_offs, 40);
    }
}
