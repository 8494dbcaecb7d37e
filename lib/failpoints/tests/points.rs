//! A pause point holds its process until the test releases it.
#![cfg(feature = "chaos")]

use std::fs;
use std::process::Command;

const FOLDER: &str = "DROVER_POINTS_DIR";
const TEST: &str = "a_process_waits_at_a_held_point_until_it_is_released";

#[test]
fn a_process_waits_at_a_held_point_until_it_is_released() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        drover_failpoints::pause_point("free");
        drover_failpoints::pause_point("held");
        return assert!(!std::path::Path::new(&folder).join("held").exists());
    }
    let folder =
        std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("points-{}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("held"), "").unwrap();
    let mut process = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", TEST])
        .env(FOLDER, &folder)
        .spawn()
        .unwrap();
    let reached = loop {
        assert_eq!(process.try_wait().unwrap(), None, "the process passed the point");
        match fs::read_to_string(folder.join("held.reached")) {
            Ok(pid) => break pid,
            Err(_) => std::thread::yield_now(),
        }
    };
    assert_eq!(reached, process.id().to_string());
    assert!(!folder.join("free.reached").exists());
    fs::remove_dir_all(&folder).unwrap();
    assert!(process.wait().unwrap().success());
}
