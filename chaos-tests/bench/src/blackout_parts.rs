//! The parts of a blackout, for the JSON and the tables of the benchmarks.

use drover_proto::v1::Blackout;
use serde_json::{Value, json};

/// The columns of a table: the heading, and the place of the figure in [`json()`].
pub const COLUMNS: [(&str, &str); 9] = [
    ("pause", "/pause"),
    ("last_pages", "/last_pages"),
    ("state", "/state"),
    ("commit", "/commit"),
    ("commit: queue", "/commit_parts/queue"),
    ("commit: log", "/commit_parts/log"),
    ("log: leader_sync", "/commit_parts/leader_sync"),
    ("commit: delivery", "/commit_parts/delivery"),
    ("resume", "/resume"),
];

/// The parts in microseconds, with the keys of the API.
pub fn json(parts: &Blackout) -> Value {
    let commit_parts = parts.commit_parts.map(|commit| {
        json!({"queue": commit.queue, "log": commit.log, "leader_sync": commit.leader_sync, "delivery": commit.delivery})
    });
    json!({
        "pause": parts.pause, "flush": parts.flush, "last_pages": parts.last_pages, "state": parts.state,
        "commit": parts.commit, "commit_parts": commit_parts, "resume": parts.resume,
    })
}

/// The figures of the [`COLUMNS`] in milliseconds; `None` if one was not measured.
pub fn millis(parts: &Value) -> [Option<f64>; COLUMNS.len()] {
    COLUMNS.map(|(_, place)| Some(parts.pointer(place)?.as_f64()? / 1000.0))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CommitParts;

    use super::*;

    #[test]
    fn every_column_shows_its_part() {
        let blackout = Blackout {
            pause: 1_000,
            last_pages: 2_000,
            state: 3_000,
            commit: 19_000,
            commit_parts: Some(CommitParts {
                queue: 4_000,
                log: 8_000,
                leader_sync: 6_000,
                delivery: 7_000,
            }),
            resume: 5_000,
            ..Blackout::default()
        };
        let expected = [1.0, 2.0, 3.0, 19.0, 4.0, 8.0, 6.0, 7.0, 5.0];
        assert_eq!(millis(&json(&blackout)), expected.map(Some));
        assert_eq!(millis(&json(&Blackout::default()))[4], None);
    }
}
