//! A store in a folder, and the health that a cluster would remember of it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use drover_backup::testing::{TestVm, sample};
use drover_proto::ApiError;
use drover_proto::backups::{id_number, id_text};
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{
    BackupHealth, BackupJobResult, BackupRetention, BackupStore, MaintainBackups, PolicyRetention, VmBackup,
    WorkerMaintain,
};
use tempfile::TempDir;

const PART_BYTES: usize = 128 << 10;
const DAY_MS: u64 = 86_400_000;
const FIRST_DAY_MS: u64 = 1_700_000_000_000;
/// The day on which all maintenance runs.
pub const TODAY: u32 = 100;

/// A backup is identified by its day, which is its position in `backups`.
pub struct Site {
    pub folder: TempDir,
    pub vm: TestVm,
    pub health: BackupHealth,
    backups: Vec<(VmBackup, Vec<u8>)>,
    /// The largest file that each backup has added, which holds its new blocks.
    pub packs: Vec<PathBuf>,
}

impl Site {
    pub fn new(days: u64) -> Self {
        Self::at(tempfile::tempdir().unwrap(), days)
    }

    /// A store with one backup for each of `days`. They share no block.
    pub fn at(folder: TempDir, days: u64) -> Self {
        let mut site = Self {
            vm: TestVm::in_folder(folder.path()).unwrap(),
            folder,
            health: BackupHealth::default(),
            backups: Vec::new(),
            packs: Vec::new(),
        };
        for day in 0..days {
            site.back_up(&[day + 1]);
        }
        site
    }

    /// Backs up a disk with one part for each seed, and returns the backup's generation.
    pub fn back_up(&mut self, seeds: &[u64]) -> u32 {
        let disk: Vec<_> = seeds.iter().flat_map(|seed| sample(*seed, PART_BYTES)).collect();
        let before = below(self.folder.path());
        let time_ms = FIRST_DAY_MS + self.backups.len() as u64 * DAY_MS;
        let backup = self.vm.write_backup(&disk, "nightly", time_ms).unwrap();
        let added = (&below(self.folder.path()) - &before).into_iter();
        self.packs
            .extend(added.max_by_key(|path| path.metadata().unwrap().len()));
        self.health.known.insert(0, id_number(&backup.id).unwrap());
        let generation = backup.generation;
        self.backups.push((backup, disk));
        generation
    }

    pub fn settings(&mut self) -> &mut BackupStore {
        self.vm.store.store.as_mut().unwrap()
    }

    pub fn id(&self, day: usize) -> String {
        self.backups[day].0.id.clone()
    }

    pub fn snapshot(&self, day: usize) -> PathBuf {
        let part = format!("/snapshots/{}", self.id(day));
        below(self.folder.path())
            .into_iter()
            .find(|path| path.to_str().unwrap().contains(&part))
            .unwrap()
    }

    /// The sorted days for a list of `health`.
    pub fn days(&self, ids: &[u32]) -> Vec<usize> {
        let day = |id: &u32| {
            self.backups
                .iter()
                .position(|(backup, _)| backup.id == id_text(*id))
        };
        let mut days: Vec<_> = ids.iter().map(|id| day(id).unwrap()).collect();
        days.sort_unstable();
        days
    }

    /// The days whose backups really restore.
    pub fn restorable(&self) -> Vec<usize> {
        let restores = |day: &usize| {
            let (backup, disk) = &self.backups[*day];
            self.vm.read_backup(backup).is_ok_and(|read| read == *disk)
        };
        (0..self.backups.len()).filter(restores).collect()
    }

    /// Runs the job that `describe` sets up, and remembers its health.
    pub fn run(&mut self, describe: impl FnOnce(&mut MaintainBackups)) -> Result<BackupJobResult, ApiError> {
        let mut work = MaintainBackups {
            health: Some(self.health.clone()),
            time_ms: FIRST_DAY_MS + u64::from(TODAY) * DAY_MS,
            ..MaintainBackups::default()
        };
        describe(&mut work);
        let work = Work::Maintain(WorkerMaintain {
            repository: Some(self.vm.repository.clone()),
            work: Some(work),
        });
        let result = self.vm.run(work, io::empty())?.result.job.unwrap();
        self.health = result.health.clone().unwrap();
        Ok(result)
    }

    /// Runs a job that must succeed, and returns the number of deleted backups.
    #[track_caller]
    pub fn succeed(&mut self, describe: impl FnOnce(&mut MaintainBackups)) -> u32 {
        let result = self.run(describe).unwrap();
        assert_eq!(result.failure, None);
        result.deleted
    }

    /// Runs a job that must report a failure, and returns its code.
    #[track_caller]
    pub fn fail(&mut self, describe: impl FnOnce(&mut MaintainBackups)) -> String {
        self.run(describe).unwrap().failure.unwrap().code
    }
}

pub fn survey(_: &mut MaintainBackups) {}

pub fn verify(work: &mut MaintainBackups) {
    (work.verify_part, work.verify_parts) = (1, 1);
}

pub fn keep_one(work: &mut MaintainBackups) {
    work.retention.push(PolicyRetention {
        policy: "nightly".to_owned(),
        keep: Some(BackupRetention {
            last: 1,
            ..BackupRetention::default()
        }),
        time_zone: String::new(),
    });
}

pub fn prune_damaged(work: &mut MaintainBackups) {
    (work.prune, work.delete_damaged) = (true, true);
}

/// All files and folders below `folder`.
pub fn below(folder: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| below(&path).into_iter().chain([path]))
        .collect()
}

/// Flips one bit. A second call repairs the file.
pub fn flip(file: &Path, offset: usize) {
    let mut content = fs::read(file).unwrap();
    content[offset] ^= 1;
    fs::write(file, content).unwrap();
}
