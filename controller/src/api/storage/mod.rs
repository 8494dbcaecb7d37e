//! Handlers for volumes and images.
//!
//! | file | what |
//! | --- | --- |
//! | `volumes` | volumes |
//! | `volume_export` | streams a volume's content as a qcow2 file |
//! | `pool_scan` | scans pools, and adopts volumes from them |
//! | `trash`, `trash_warning` | lists and measures the trash, and warns when it will not keep data |
//! | `downloads` | CDs from URLs |
//! | `exports` | probes NBD exports for new volumes |
//! | `images` | imports and deletes images on the hosts |

pub(super) mod downloads;
pub(super) mod exports;
pub(super) mod images;
pub(super) mod pool_scan;
pub(super) mod trash;
pub(super) mod trash_warning;
pub(super) mod volume_export;
pub(super) mod volumes;
