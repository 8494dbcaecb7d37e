//! Disks with what a guest has on them: file systems by the tool that makes them everywhere, behind a partition table.

#![allow(clippy::unwrap_used, reason = "a test may, its helpers too")]

use std::path::Path;
use std::process::Command;

const SECTOR: usize = 512;

/// An ext4 file system of 16 MiB with the files of the folder `tree`. Needs mke2fs.
pub fn ext4(tree: &Path) -> Vec<u8> {
    let file = tree.with_extension("ext4");
    std::fs::File::create(&file).unwrap().set_len(16 << 20).unwrap();
    let made = Command::new("mke2fs")
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
        .args(["-q", "-t", "ext4", "-d"])
        .args([tree, &file])
        .status()
        .unwrap();
    assert!(made.success(), "mke2fs: {made}");
    std::fs::read(&file).unwrap()
}

/// A disk with an MBR whose identifier is 0xc0ffee00, and up to four partitions.
pub fn partitioned(partitions: &[&[u8]]) -> Vec<u8> {
    let mut disk = vec![0; SECTOR];
    disk[0x1b8..0x1bc].copy_from_slice(&0xc0ff_ee00_u32.to_le_bytes());
    disk[510..].copy_from_slice(&[0x55, 0xaa]);
    for (at, partition) in partitions.iter().enumerate() {
        let sectors = |bytes: usize| u32::try_from(bytes / SECTOR).unwrap().to_le_bytes();
        let place = [sectors(disk.len()), sectors(partition.len())].concat();
        let entry = &mut disk[0x1be + at * 16..][..16];
        entry[4] = 0x83;
        entry[8..].copy_from_slice(&place);
        disk.extend(*partition);
    }
    disk
}
