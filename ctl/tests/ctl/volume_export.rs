//! `ctl volume export`: what becomes of the file. The cluster tests check its content.

use std::fs;
use std::path::Path;

use drover_proto::{ApiError, Code, v1};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fake::Fake;

fn part(data: &str, digest_of: Option<&str>) -> Result<v1::ExportVolumeResponse, ApiError> {
    let digest = digest_of.map(|whole| blake3::hash(whole.as_bytes()).to_string());
    Ok(v1::ExportVolumeResponse {
        file_bytes: 5,
        data: data.into(),
        blake3: digest.unwrap_or_default(),
        ..Default::default()
    })
}

fn line(folder: &Path, options: &str) -> String {
    format!("volume export data {}/a.qcow2 {options}", folder.display())
}

/// The contents of all files in the folder.
fn contents(folder: &Path) -> Vec<String> {
    let read = |entry: std::io::Result<fs::DirEntry>| fs::read_to_string(entry.unwrap().path()).unwrap();
    fs::read_dir(folder).unwrap().map(read).collect()
}

#[test]
fn an_existing_file_is_replaced_only_by_force_and_only_by_a_whole_export() {
    let (fake, folder) = (Fake::start(), tempfile::tempdir().unwrap());
    let folder = folder.path();
    fs::write(folder.join("a.qcow2"), "old").unwrap();
    let changed = Err(ApiError::new(Code::VolumeChanged, "it was resized"));
    for (end, options, exit, code) in [
        (part("ow2", Some("qcow2")), "", 4, "[file_exists]"),
        (part("ow3", Some("qcow2")), "--force", 1, "[digest_mismatch]"),
        (changed, "--force", 4, "[volume_changed]"),
    ] {
        fake.state().export = vec![part("qc", None), end];
        let ended = fake.run(&line(folder, options));
        assert!(
            ended.code == Some(exit) && ended.stderr.contains(code),
            "{ended:?}"
        );
        assert_eq!(contents(folder), ["old"]);
    }
    fake.state().export = vec![part("qc", None), part("ow2", Some("qcow2"))];
    assert_eq!(fake.run(&line(folder, "--force -o json")).json()["file_bytes"], 5);
    assert_eq!(contents(folder), ["qcow2"]);
}

#[test]
fn an_interrupted_export_leaves_no_file() {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let (fake, folder) = (Fake::start(), tempfile::tempdir().unwrap());
        fake.state().export = vec![part("qc", None)];
        let mut child = fake.ctl(&line(folder.path(), "-q")).spawn().unwrap();
        fake.wait_until("the first data is written", |_| contents(folder.path()) == ["qc"]);
        kill(Pid::from_raw(i32::try_from(child.id()).unwrap()), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(130));
        assert_eq!(contents(folder.path()), [""; 0]);
    }
}

#[test]
fn a_target_that_is_no_qcow2_file_is_refused() {
    let fake = Fake::start();
    let folder = fake.dir.path().display();
    for target in [format!("{folder}/a.vmdk"), format!("{folder}"), "-".to_owned()] {
        let ended = fake.run(&format!("volume export data {target} --force"));
        assert_eq!(ended.code, Some(2), "{ended:?}");
    }
    assert_eq!(fake.calls("export_volume"), 0);
}
