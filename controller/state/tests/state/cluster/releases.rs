//! Replaying a log written by an earlier release gives the same state as in that release: see `tests/logs/README.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, StateSnapshot};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::{State, apply};
use prost::Message;

/// The recorded logs, of all releases.
fn logs() -> Vec<PathBuf> {
    let entries = |folder: &Path| {
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let releases = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/logs"));
    let files = releases
        .filter(|path| path.is_dir())
        .flat_map(|path| entries(&path));
    files
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .collect()
}

fn replayed(log: &Path) -> State {
    let (bytes, mut state) = (std::fs::read(log).unwrap(), State::default());
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        apply(&mut state, &Command::decode_length_delimited(&mut rest).unwrap());
    }
    state
}

fn recorded(log: &Path) -> State {
    State::decode(&std::fs::read(log.with_extension("state")).unwrap()).unwrap()
}

/// The lines of an encoded state, without messages for people, which may be reworded. Their details hold positions in
/// the text, so only their presence counts.
fn lines(encoded: &[u8]) -> Vec<String> {
    let text = format!("{:#?}", StateSnapshot::decode(encoded).unwrap());
    let (mut lines, mut rest) = (Vec::new(), text.lines());
    while let Some(line) = rest.next() {
        if line.trim_start() == "details: [" {
            rest.find(|line| line.trim_start() == "],");
        }
        if !line.trim_start().starts_with("message: ") {
            lines.push(line.to_owned());
        }
    }
    lines
}

fn assert_same(log: &Path, replayed: &[u8], recorded: &[u8]) {
    let (replayed, recorded) = (lines(replayed), lines(recorded));
    let same = replayed
        .iter()
        .zip(&recorded)
        .take_while(|(one, other)| one == other);
    let at = same.count();
    let around = |lines: &[String]| lines[at.saturating_sub(25)..lines.len().min(at + 5)].join("\n");
    assert!(
        replayed == recorded,
        "{}: a new meaning of a command needs a feature level.\nNow:\n{}\nReleased:\n{}",
        log.display(),
        around(&replayed),
        around(&recorded)
    );
}

#[test]
fn replaying_a_released_log_reproduces_its_recorded_state() {
    for log in logs() {
        assert_same(&log, &replayed(&log).encode(), &recorded(&log).encode());
    }
}

#[test]
fn recorded_logs_cover_the_behaviour_changed_since_their_release() {
    let mut seen = BTreeSet::new();
    for state in logs().iter().map(|log| recorded(log)) {
        let events = state.events_after(0, usize::MAX);
        seen.extend(events.map(|event| (state.feature_level(), event.kind.clone())));
    }
    let of_all = [
        "host.rebooted",
        "migration.aborted",
        "migration.done",
        "vm.restart",
        "vm.restored",
    ];
    let of_level_1 = [
        "cluster.recovered",
        "host.drain_aborted",
        "host.quarantined",
        "host.reinstalled",
        "host.returned",
        "vm.adopted",
        "vm.failover",
    ];
    let expected = of_all.iter().flat_map(|kind| (0..=4).map(|level| (level, *kind)));
    for (level, kind) in expected.chain(of_level_1.map(|kind| (1, kind))) {
        assert!(
            seen.contains(&(level, kind.to_owned())),
            "no {kind} at level {level}"
        );
    }
}

/// A released feature level must gain no commands, because a released controller would stop at an unknown command.
#[test]
fn each_feature_level_keeps_its_released_commands_and_gets_no_more() {
    macro_rules! all_kinds {
        ($($variant:ident $field:ident,)*) => { [$(Kind::$variant(Default::default())),*] };
    }
    let kinds = drover_proto::command_kinds!(all_kinds);
    let levels = kinds
        .iter()
        .map(|kind| format!("level {}: {}", kind.first_level(), kind.name()));
    let counts = (0..=FEATURE_LEVEL).map(|level| {
        let count = kinds.iter().filter(|kind| kind.first_level() == level).count();
        format!("level {level} has {count} commands; a new one needs a level that is not released")
    });
    drover_interfaces::assert_nothing_removed("levels", levels.chain(counts));
}
