//! Tests compatibility with the real restic, the program `drover-backup`, and large disks.
#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod compatibility;
mod histories;
mod locks;
mod program;

use std::io::Write;
use std::process::{Command, Stdio};

use common::Fixture;
use drover_proto::v1::VmBackup;

impl Fixture {
    /// A restic command for the first generation.
    fn restic(&self, arguments: &str) -> Command {
        let mut command = Command::new("restic");
        command.arg("--no-cache").arg("--repo").arg(self.repository());
        command.env("RESTIC_PASSWORD", &self.vm.repository.password);
        command.args(arguments.split(' '));
        command
    }

    /// The output of restic, which must succeed.
    fn run_restic(&self, arguments: &str) -> Vec<u8> {
        let output = self.restic(arguments).output().expect("restic is installed");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "restic {arguments}: {errors}");
        output.stdout
    }

    /// The documented `restic dump ID /diskSLOT | tar -xO`.
    fn dump(&self, backup: &VmBackup, slot: u32) -> Vec<u8> {
        let archive = self.run_restic(&format!("dump {} /disk{slot}", backup.id));
        let mut tar = Command::new("tar")
            .arg("-xO")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = tar.stdin.take().unwrap();
        std::thread::spawn(move || input.write_all(&archive));
        tar.wait_with_output().unwrap().stdout
    }

    /// Asserts that both restic and `drover-backup` restore these bytes.
    fn assert_restores(&self, backup: &VmBackup, disk: &[u8]) {
        assert!(
            self.vm.read_backup(backup).unwrap() == disk,
            "drover-backup restores other bytes"
        );
        assert!(
            self.dump(backup, backup.disks.last().unwrap().slot) == disk,
            "restic restores other bytes"
        );
    }
}
