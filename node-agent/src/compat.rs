//! The public paths of earlier releases, which must keep working. Code in this crate does not use them.

/// Re-exported at the top of the crate.
pub mod root {
    pub use crate::cluster::{contact, controllers, grants, lineage_link, loops, service as console};
    pub use crate::supervisor::events;
    pub use crate::util::clock;
    pub use crate::vmm::{handle as vmm_handle, id as vmm_id, reports, sandbox};

    /// Now in `host`, `images` and `vmm`.
    pub mod inventory {
        pub use crate::host::firmware;
        pub use crate::host::hardware::{boot_id, capacity, cpu_features, kvm_caps};
        pub use crate::images::{digests, disk as image_disk, folder as images, kind as image_kind};
        pub use crate::vmm::installed;
    }

    /// Now in `cluster`.
    pub mod lineage {
        pub use crate::cluster::lineage::{Registration, load, save};
        pub use crate::cluster::runs::{
            has_or_starts_runs, has_runs, load_desired, remember_desired, report,
        };
    }

    /// Now in `checks`, `host`, `storage` and `vmm`.
    pub mod machine {
        pub use crate::checks::Inspector;
        pub use crate::host::hardware::KvmQuery;
        pub use crate::host::machine::{Hardware, Machine, MachineError};
        pub use crate::host::meter::Meter;
        pub use crate::storage::linux::LinuxStorage;
        pub use crate::storage::{MayContinue, Storage};
        pub use crate::vmm::processes::{Descriptors, Exit, Installed, Processes};
    }

    /// Now in `storage::jobs`.
    pub mod snapshots {
        pub use crate::storage::jobs::snapshots::{
            begin, cancel, complete, fetch, remove, report, report_progress, restore_disks, take,
        };
        pub use crate::storage::jobs::volumes::fill;
    }
}

/// Re-exported in `host`.
pub mod host {
    pub use crate::images::{convert, raw_disk, reader as image, writer as image_store};
    pub use crate::storage::{ceph, content, pools, qcow2_export, snapshots, volumes};
    pub use crate::vmm::seed;

    /// Now in `storage`.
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
