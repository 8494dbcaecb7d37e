//! A host's jobs of one kind.

use drover_proto::v1::job::Work;
use drover_proto::v1::{HostDesired, Removal, Volume};

pub trait JobLists {
    fn removals(&self) -> Vec<Removal>;
    fn image_imports(&self) -> Vec<Volume>;
    fn volume_moves(&self) -> Vec<Volume>;
}

macro_rules! list {
    ($name:ident, $kind:ident, $item:ty) => {
        fn $name(&self) -> Vec<$item> {
            let found = self.jobs.iter().filter_map(|job| match &job.work {
                Some(Work::$kind(item)) => Some(item.clone()),
                _ => None,
            });
            found.collect()
        }
    };
}

impl JobLists for HostDesired {
    list!(removals, Removal, Removal);
    list!(image_imports, ImageImport, Volume);
    list!(volume_moves, VolumeMove, Volume);
}
