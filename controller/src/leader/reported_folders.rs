//! The volumes' folders that hosts have reported during the recovery of a restored cluster.
//!
//! A volume that has moved after the backup is recognized by two folders: the empty one that it has left, and the one
//! with its copy. If no host has both pools, they come in different reports. A leader change between them loses the
//! first report; the volume then keeps its old pool, and a scan finds its data.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::PoolVolume;
use drover_state::State;
use drover_state::limits::VOLUMES_MAX;
use parking_lot::Mutex;

/// Maximum number of stored folders. Each volume has one, and a moved volume also leaves an empty one.
const FOLDERS_MAX: usize = 2 * VOLUMES_MAX;

/// Folders by stored volume name and pool.
type Folders = BTreeMap<(String, String), PoolVolume>;

/// Volume folders reported since the last cluster restore, stored with the restore count.
#[derive(Debug, Default)]
pub struct ReportedFolders(Mutex<Option<(u32, Folders)>>);

impl ReportedFolders {
    /// Stores a host's folders, and adds to `report` other hosts' folders that may be the source or target of a move.
    pub fn complete(&self, state: &State, report: &mut Vec<PoolVolume>) {
        let restores = state.lineage().restores;
        let mut known = self.0.lock();
        known.take_if(|(of, _)| *of != restores || state.recovery().is_none());
        if state.recovery().is_some() {
            complete(&mut known.get_or_insert((restores, Folders::new())).1, report);
        }
    }
}

fn complete(known: &mut Folders, report: &mut Vec<PoolVolume>) {
    let key = |folder: &PoolVolume| (folder.name.clone(), folder.pool.clone());
    let mut present: BTreeSet<_> = report.iter().map(key).collect();
    let mut halves = Vec::new();
    for folder in report.iter() {
        let others = known.range((folder.name.clone(), String::new())..);
        for (_, other) in others.take_while(|((name, _), _)| *name == folder.name) {
            if other.files.is_empty() != folder.files.is_empty() && present.insert(key(other)) {
                halves.push(other.clone());
            }
        }
        if known.len() < FOLDERS_MAX {
            known.insert(key(folder), folder.clone());
        }
    }
    report.extend(halves);
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::PoolFile;

    use super::*;

    fn folder(name: &str, pool: &str, files: usize) -> PoolVolume {
        PoolVolume {
            name: name.into(),
            pool: pool.into(),
            files: vec![PoolFile::default(); files],
            writer_generation: 0,
        }
    }

    fn second_report(mut first: Vec<PoolVolume>, mut second: Vec<PoolVolume>) -> Vec<PoolVolume> {
        let mut known = Folders::new();
        complete(&mut known, &mut first);
        complete(&mut known, &mut second);
        second
    }

    #[test]
    fn source_and_target_folders_of_a_move_are_paired_in_either_order() {
        let (left, copy) = (folder("db", "local-a", 0), folder("db", "local-b", 1));
        for (first, second) in [(&left, &copy), (&copy, &left)] {
            let report = second_report(
                vec![first.clone(), folder("web", "local-a", 0)],
                vec![second.clone()],
            );
            assert_eq!(report, [second.clone(), first.clone()]);
        }
    }

    #[test]
    fn unrelated_folders_are_not_added_to_a_report() {
        for (first, second) in [
            (folder("db", "local-a", 1), folder("db", "local-b", 1)),
            (folder("db", "shared", 0), folder("db", "shared", 1)),
            (folder("db2", "local-a", 0), folder("db", "local-b", 1)),
        ] {
            assert_eq!(second_report(vec![first], vec![second.clone()]), [second]);
        }
    }
}
