//! Keeps the UEFI variables on a volume, for the next run of the VM.
//!
//! The volume has two copies, 1 MiB apart. Each save replaces the older one, so a host that fails in the middle of it leaves
//! the variables of an earlier instant, which OVMF treats like a loss of power.
//!
//! | offset in a copy | content |
//! | --- | --- |
//! | 0 | BLAKE3 digest of all that follows, to the end of the variables |
//! | 32 | `DROVERNV` |
//! | 40 | number of the save, from 1; 64 bits, little-endian |
//! | 48 | length of the variables in bytes; 32 bits |
//! | 4096 | the variables |
//!
//! OVMF writes byte by byte, some 30,000 times at its first boot, so no write waits for the volume. A thread saves them as
//! a device would: only while the VM may run.

use std::io;
use std::time::{Duration, Instant};

use tracing::error;

use super::flash::Flash;
use super::flash::VARIABLES_BYTES_MAX;
use crate::block::SECTOR;
use crate::block::disk::Disk;
use crate::block::storage::{damaged, le32, le64};
use crate::run::gate::{IoGate, IoPermit};
use crate::run::guest_log::log_guest_error;

const COPY_BYTES: u32 = 1 << 20;
const HEADER_BYTES: usize = 4096;
const _: () = assert!(HEADER_BYTES as u32 + VARIABLES_BYTES_MAX <= COPY_BYTES);
const DIGEST_BYTES: usize = 32;
const MAGIC: &[u8] = b"DROVERNV";
/// The pause after a save limits what a guest can make the host write. It lasts this many times as long as the save.
const PAUSE_FACTOR: u32 = 9;
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Shorter than a reboot or shutdown waits for a save.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Where the save with this number is.
fn offset_of(number: u64) -> u64 {
    number % 2 * u64::from(COPY_BYTES)
}

/// The number and content of the newest complete save. `None`: there was none.
fn newest(disk: &Disk) -> io::Result<Option<(u64, Vec<u8>)>> {
    if disk.sectors() * SECTOR < 2 * u64::from(COPY_BYTES) {
        return Err(damaged("it is smaller than 2 MiB"));
    }
    let (mut begun, mut complete) = (0, Vec::new());
    for at in [0, 1].map(offset_of) {
        let mut copy = vec![0; COPY_BYTES as usize];
        disk.read_at(&mut copy, at)?;
        if !copy[DIGEST_BYTES..].starts_with(MAGIC) {
            continue;
        }
        begun += 1;
        copy.truncate(HEADER_BYTES + le32(&copy, 48) as usize);
        if blake3::hash(&copy[DIGEST_BYTES..]).as_bytes()[..] == copy[..DIGEST_BYTES] {
            complete.push((le64(&copy, 40), copy.split_off(HEADER_BYTES)));
        }
    }
    // One damaged copy is a save that was interrupted.
    if begun == 2 && complete.is_empty() {
        return Err(damaged("both copies of the variables are damaged"));
    }
    Ok(complete.into_iter().max_by_key(|(number, _)| *number))
}

/// The variables on `disk`. `None`: it has none yet.
pub fn load(disk: &Disk) -> io::Result<Option<Vec<u8>>> {
    Ok(newest(disk)?.map(|(_, variables)| variables))
}

/// Writes the save after the one with the number `last`, and returns its number. Without `last` the disk is asked, which
/// another VMM has written to.
fn save(disk: &Disk, last: Option<u64>, variables: &[u8], permit: &IoPermit<'_>) -> io::Result<u64> {
    let last = match last {
        Some(last) => last,
        None => newest(disk)?.map_or(0, |(number, _)| number),
    };
    let number = last.wrapping_add(1);
    let length = u32::try_from(variables.len()).expect("the flash limits its variables");
    let mut copy = [
        &[0; DIGEST_BYTES],
        MAGIC,
        &number.to_le_bytes(),
        &length.to_le_bytes(),
    ]
    .concat();
    copy.resize(HEADER_BYTES, 0);
    copy.extend(variables);
    let digest = blake3::hash(&copy[DIGEST_BYTES..]);
    copy[..DIGEST_BYTES].copy_from_slice(digest.as_bytes());
    disk.write_when_possible(&copy, offset_of(number), permit)?;
    disk.flush()?;
    Ok(number)
}

/// Saves the variables whenever they have changed, until the gate is quit; the main function of a thread.
pub(super) fn keep(flash: &Flash, disk: &Disk, gate: &IoGate) {
    let mut last = None;
    while !gate.quits() {
        let Some(permit) = flash.is_unsaved().then(|| gate.begin()).flatten() else {
            if let Err(error) = flash.wake_event.read() {
                return error!(%error, "the UEFI variables are no longer saved");
            }
            continue;
        };
        let started = Instant::now();
        let (variables, changes) = flash.variables();
        match save(disk, last, &variables, &permit) {
            Ok(number) => {
                last = Some(number);
                flash.set_saved(changes);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                flash.set_failed();
                log_guest_error(|| format!("the UEFI variables cannot be saved: {error}"));
                disk.on_request_failed(&error);
            }
        }
        drop(permit);
        gate.wait_or_quit((started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(bytes: u64) -> Disk {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        Disk::open(file.path(), false, "").unwrap()
    }

    fn save(disk: &Disk, last: Option<u64>, variables: &[u8]) -> io::Result<u64> {
        let gate = IoGate::default();
        gate.open(u64::MAX).unwrap();
        super::save(disk, last, variables, &gate.begin().unwrap())
    }

    fn damage(disk: &Disk, number: u64) {
        disk.write_at(&[9; 512], offset_of(number) + 4096).unwrap();
    }

    #[test]
    fn an_interrupted_save_leaves_the_one_before_and_is_repeated_in_its_own_place() {
        let disk = disk(2 << 20);
        assert_eq!(load(&disk).unwrap(), None);
        for number in 1..=3 {
            assert_eq!(save(&disk, None, &[number; 4096]).unwrap(), u64::from(number));
            assert_eq!(load(&disk).unwrap(), Some(vec![number; 4096]));
        }
        damage(&disk, 3);
        assert_eq!(load(&disk).unwrap(), Some(vec![2; 4096]));
        assert_eq!(save(&disk, None, &[4; 4096]).unwrap(), 3);
        damage(&disk, 3);
        assert_eq!(load(&disk).unwrap(), Some(vec![2; 4096]));
    }

    #[test]
    fn variables_that_are_lost_are_not_taken_for_none() {
        let (disk, small) = (disk(2 << 20), disk(1 << 20));
        save(&disk, None, &[1; 4096]).unwrap();
        damage(&disk, 1);
        assert_eq!(load(&disk).unwrap(), None, "the first save was interrupted");
        for number in [1, 2] {
            save(&disk, Some(number - 1), &[1; 4096]).unwrap();
            damage(&disk, number);
        }
        assert!(load(&disk).unwrap_err().to_string().contains("both copies"));
        assert!(load(&small).unwrap_err().to_string().contains("2 MiB"));
    }
}
