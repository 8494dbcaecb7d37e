//! The public paths of earlier releases, which must keep working. Code in this crate does not use them.

/// Re-exported at the top of the crate.
pub mod root {
    pub use crate::cluster::{contact, controllers, grants, lineage_link, loops, service as console};
    pub use crate::supervisor::events;
    pub use crate::util::clock;
    pub use crate::vmm::{handle as vmm_handle, id as vmm_id, reports, sandbox};

    /// Old path of items that moved to `host`, `images` and `vmm`.
    pub mod inventory {
        pub use crate::host::firmware;
        pub use crate::host::hardware::{boot_id, capacity, cpu_features, kvm_caps};
        pub use crate::images::{digests, disk as image_disk, folder as images, kind as image_kind};
        pub use crate::vmm::installed;
    }

    /// Old path of items that moved to `cluster`.
    pub mod lineage {
        pub use crate::cluster::lineage::{Registration, load, save};
        pub use crate::cluster::runs::{
            has_or_starts_runs, has_runs, load_desired, remember_desired, report,
        };
    }

    /// Old path of items that moved to `checks`, `host`, `storage` and `vmm`.
    pub mod machine {
        pub use crate::checks::Inspector;
        pub use crate::host::hardware::KvmQuery;
        pub use crate::host::machine::{Hardware, Machine, MachineError};
        pub use crate::host::meter::Meter;
        pub use crate::storage::linux::LinuxStorage;
        pub use crate::storage::{MayContinue, Storage};
        pub use crate::vmm::processes::{Descriptors, Exit, Installed, Processes};
    }

    /// Old path of items that moved to `storage::jobs`.
    pub mod snapshots {
        use drover_proto::ApiError;
        use drover_proto::v1::job::Work;
        use drover_proto::v1::{Job, Removal, Volume};

        use crate::context::Context;
        use crate::storage::jobs::runner::run;
        pub use crate::storage::jobs::snapshots::{
            begin, cancel, complete, fetch, report, report_progress, restore_disks, take,
        };

        /// Runs the removal as a job.
        pub async fn remove(context: &Context, removal: &Removal) -> Result<(), ApiError> {
            run(context, &Job::from(Work::Removal(removal.clone()))).await
        }

        /// Runs the volume's import or move as a job, if its content id is in `Context::imports`.
        pub async fn fill(context: &Context, volume: &Volume) -> Result<(), ApiError> {
            let work = match volume.moving {
                Some(_) => Work::VolumeMove(volume.clone()),
                None => Work::ImageImport(volume.clone()),
            };
            let content_id = work.data().content_id;
            if !context.imports.lock().is_ok_and(|ids| ids.contains(&content_id)) {
                return Ok(());
            }
            let job = Job::from(work);
            context
                .desired_jobs
                .send_if_modified(|ids| ids.insert(job.id.clone()));
            run(context, &job).await
        }
    }
}

/// Re-exported in `reconcile`.
pub mod reconcile {
    use drover_proto::v1::job::Work;
    use drover_proto::v1::{HostDesired, Removal, Volume};

    /// Old name of `Removal::key`.
    pub fn name_of_removal(removal: &Removal) -> String {
        removal.key()
    }

    /// The imports and moves in the lists for older agents.
    pub fn fill_orders(desired: &HostDesired) -> impl Iterator<Item = &Volume> {
        desired.image_imports.iter().chain(&desired.volume_moves)
    }

    /// Old name of `Work::data`.
    pub fn content_of(volume: &Volume) -> Removal {
        Work::ImageImport(volume.clone()).data()
    }
}

/// Re-exported in `host`.
pub mod host {
    pub use crate::images::{convert, raw_disk, reader as image, writer as image_store};
    pub use crate::storage::{ceph, content, pools, qcow2_export, snapshots, volumes};
    pub use crate::vmm::seed;

    /// Old path of items that moved to `storage`.
    pub mod backend {
        pub use crate::storage::backend::{
            Backend, RestoreTarget, copy_content, kept_volumes, restore_by_copy,
        };
        pub use crate::storage::content::{Fill, Sink};
    }
}

/// Re-exported in `vmm`.
pub mod vmm {
    pub use crate::vmm::task::{
        abort, attach_disk, attach_nic, report_devices, report_vm, resize, set_cd, supervise,
    };
}
