//! A sorted table from blob IDs to locations, which moves to a scratch file when it outgrows its memory.
//!
//! A full disk of 1 TiB has 2^24 blobs, too many for any table in a worker's memory. Entries are sorted in runs, the runs
//! are merged, and only the first key of each page stays in memory. A lookup then reads one page.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use drover_proto::space::Space;

use crate::format::id::Id;

/// Number of entries sorted in memory per run (15 MiB).
pub const RUN_ENTRIES: usize = 1 << 18;
const PAGE_ENTRIES: usize = 128;
/// Maximum number of entries of one blob that are read. Each backup may store the trees of empty ranges again.
const COPIES_MAX: usize = 1 << 16;
/// Half of the ID suffices as a key, because each blob's content is compared with its whole ID.
const KEY_BYTES: usize = 16;
const ENTRY_BYTES: usize = KEY_BYTES + 32 + 3 * 4;

type Entry = [u8; ENTRY_BYTES];

/// Where a blob is stored. Locations sort by pack, then by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub pack: Id,
    pub offset: u32,
    pub length: u32,
    /// 0: the blob is not compressed.
    pub uncompressed_length: u32,
}

impl Location {
    fn entry(&self, id: Id) -> Entry {
        let mut entry = [0; ENTRY_BYTES];
        entry[..16].copy_from_slice(&id.0[..KEY_BYTES]);
        entry[16..48].copy_from_slice(&self.pack.0);
        entry[48..52].copy_from_slice(&self.offset.to_le_bytes());
        entry[52..56].copy_from_slice(&self.length.to_le_bytes());
        entry[56..].copy_from_slice(&self.uncompressed_length.to_le_bytes());
        entry
    }

    fn of(entry: &Entry) -> Self {
        Self {
            pack: Id(field(entry, 16)),
            offset: u32::from_le_bytes(field(entry, 48)),
            length: u32::from_le_bytes(field(entry, 52)),
            uncompressed_length: u32::from_le_bytes(field(entry, 56)),
        }
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

fn key(entry_or_id: &[u8]) -> u128 {
    u128::from_be_bytes(field(entry_or_id, 0))
}

pub struct TableBuilder {
    scratch: PathBuf,
    run_entries: usize,
    entries: Vec<Entry>,
    /// The file of sorted runs, each of `run_entries` entries, and its total number of entries.
    runs: Option<(File, usize)>,
}

pub enum Table {
    InMemory(Vec<Entry>),
    InFile {
        file: File,
        entries: usize,
        first_keys: Vec<u128>,
    },
}

impl TableBuilder {
    pub fn new(scratch: PathBuf, run_entries: usize) -> Self {
        Self {
            scratch,
            run_entries,
            entries: Vec::with_capacity(run_entries),
            runs: None,
        }
    }

    pub fn add(&mut self, id: Id, location: &Location) -> io::Result<()> {
        if self.entries.len() == self.run_entries {
            self.runs = Some(self.write_run()?);
        }
        self.entries.push(location.entry(id));
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<(File, usize)> {
        let (mut file, before) = match self.runs.take() {
            Some(runs) => runs,
            None => (tempfile::tempfile_in(&self.scratch)?, 0),
        };
        let entries = before + self.entries.len();
        // This run and the merged table must leave the reserve free, because guests may have their disks on this storage.
        let needed_bytes = ((self.entries.len() + entries) * ENTRY_BYTES) as u64;
        if Space::of_file(&file).is_some_and(|space| space.spare_bytes() < needed_bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.entries.sort_unstable_by_key(|entry| key(entry));
        file.write_all(self.entries.as_flattened())?;
        self.entries.clear();
        Ok((file, entries))
    }

    pub fn finish(mut self) -> io::Result<Table> {
        if self.runs.is_none() {
            self.entries.sort_unstable_by_key(|entry| key(entry));
            return Ok(Table::InMemory(self.entries));
        }
        let (file, entries) = self.write_run()?;
        let mut runs: Vec<_> = (0..entries)
            .step_by(self.run_entries)
            .map(|first| {
                let offset = (first * ENTRY_BYTES) as u64;
                let left = self.run_entries.min(entries - first);
                (BufReader::new(ReadAt { file: &file, offset }), left)
            })
            .collect();
        let mut heads = BinaryHeap::new();
        let mut next_of = |run: usize| -> io::Result<Option<Reverse<(u128, Entry, usize)>>> {
            let (input, left) = &mut runs[run];
            if *left == 0 {
                return Ok(None);
            }
            *left -= 1;
            let mut entry = [0; ENTRY_BYTES];
            input.read_exact(&mut entry)?;
            Ok(Some(Reverse((key(&entry), entry, run))))
        };
        for run in 0..entries.div_ceil(self.run_entries) {
            heads.extend(next_of(run)?);
        }
        let mut output = BufWriter::with_capacity(1 << 20, tempfile::tempfile_in(&self.scratch)?);
        let (mut first_keys, mut written) = (Vec::with_capacity(entries.div_ceil(PAGE_ENTRIES)), 0);
        while let Some(Reverse((key, entry, run))) = heads.pop() {
            if written % PAGE_ENTRIES == 0 {
                first_keys.push(key);
            }
            output.write_all(&entry)?;
            written += 1;
            heads.extend(next_of(run)?);
        }
        Ok(Table::InFile {
            file: output.into_inner()?,
            entries,
            first_keys,
        })
    }
}

struct ReadAt<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for ReadAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, self.offset)?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

impl Table {
    /// The position and location of the first entry for the blob `id`.
    pub fn get(&self, id: Id) -> io::Result<Option<(usize, Location)>> {
        let mut found = None;
        self.visit(id, 1, |position, location| found = Some((position, location)))?;
        Ok(found)
    }

    /// All locations of the blob `id`.
    pub fn copies(&self, id: Id) -> io::Result<BTreeSet<Location>> {
        let mut found = BTreeSet::new();
        self.visit(id, COPIES_MAX, |_, location| found.extend([location]))?;
        Ok(found)
    }

    /// Visits at most `left` entries of a blob.
    fn visit(&self, id: Id, mut left: usize, mut visitor: impl FnMut(usize, Location)) -> io::Result<()> {
        let wanted = key(&id.0);
        // Searches entries from the position `first` on, and returns whether more are wanted.
        let mut search = |first: usize, entries: &[Entry]| {
            let start = entries.partition_point(|entry| key(entry) < wanted);
            let equal = entries[start..].iter().take_while(|entry| key(*entry) == wanted);
            for (position, entry) in (first + start..).zip(equal.take(left)) {
                visitor(position, Location::of(entry));
                left -= 1;
            }
            left > 0
        };
        match self {
            Self::InMemory(entries) => {
                search(0, entries);
            }
            Self::InFile {
                file,
                entries,
                first_keys,
            } => {
                let start = first_keys.partition_point(|key| *key < wanted).saturating_sub(1);
                for number in start..first_keys.partition_point(|key| *key <= wanted) {
                    let first = number * PAGE_ENTRIES;
                    let mut page = [[0; ENTRY_BYTES]; PAGE_ENTRIES];
                    let page = &mut page[..PAGE_ENTRIES.min(entries - first)];
                    file.read_exact_at(page.as_flattened_mut(), (first * ENTRY_BYTES) as u64)?;
                    if !search(first, page) {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_copies_are_found_across_pages() {
        let id = |number: u32| Id::of(&(number % 5).to_le_bytes());
        let location = |offset| Location {
            pack: id(0),
            offset,
            length: 1,
            uncompressed_length: 0,
        };
        for run_entries in [100, 2000] {
            let mut builder = TableBuilder::new(std::env::temp_dir(), run_entries);
            for number in 0..1500 {
                builder.add(id(number), &location(number)).unwrap();
            }
            let table = builder.finish().unwrap();
            for first in 0..5 {
                let expected: BTreeSet<_> = (first..1500).step_by(5).map(location).collect();
                assert_eq!(table.copies(id(first)).unwrap(), expected);
            }
        }
    }

    #[test]
    fn lookups_are_exact_in_memory_and_in_the_scratch_file() {
        let id = |number: u32| Id::of(&number.to_le_bytes());
        let location = |number: u32| Location {
            pack: id(number / 7),
            offset: number,
            length: number + 1,
            uncompressed_length: number + 2,
        };
        for (count, run_entries) in [(0, 8), (100, 100), (101, 100), (640, 320), (1000, 33)] {
            let mut builder = TableBuilder::new(std::env::temp_dir(), run_entries);
            let repeated = (0..count).filter(|_| count == 1000).step_by(3);
            for number in (0..count).chain(repeated) {
                builder.add(id(number), &location(number)).unwrap();
            }
            let table = builder.finish().unwrap();
            assert_eq!(
                matches!(table, Table::InFile { .. }),
                count as usize > run_entries
            );
            for number in 0..count + 500 {
                assert_eq!(
                    table.get(id(number)).unwrap().map(|(_, found)| found),
                    (number < count).then(|| location(number))
                );
            }
        }
    }
}
