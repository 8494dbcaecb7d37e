//! Finds the VMs of a store.
//!
//! restic's REST protocol cannot list folders. So a flat store also has one file per VM in `vm-list/keys`, which contains the
//! UUID. That folder has no `config`, so restic never prunes it.

use drover_proto::{ApiError, Code};

use super::backend::Backend;
use super::interface::FileKind;
use super::layout::{Layout, VMS, is_component, sha256_hex, without_generation};
use crate::tasks::map_in_parallel;

const VM_LIST: &str = "vm-list";
const UUID_BYTES_MAX: u64 = 128;
const VMS_MAX: usize = 100_000;
/// Number of concurrent reads. The files are tiny, and a restore by name waits for all of them.
const THREADS: usize = 256;

pub(super) fn register(backend: &dyn Backend, layout: Layout, uuid: &str) -> Result<(), ApiError> {
    let name = sha256_hex(uuid.as_bytes());
    if layout == Layout::Nested || read(backend, &name)?.is_some() {
        return Ok(());
    }
    backend.create(VM_LIST)?;
    backend.put(VM_LIST, FileKind::Key, &name, uuid.into())
}

/// The sorted UUIDs. `None`: this backend cannot find them in this layout.
pub(super) fn list(backend: &dyn Backend, layout: Layout) -> Result<Option<Vec<String>>, ApiError> {
    let mut uuids = match (backend.folders(&layout.stored(&format!("{VMS}/")))?, layout) {
        (Some(names), Layout::Nested) => names,
        (Some(names), Layout::Flat) => {
            let uuids = names.iter().filter_map(|name| without_generation(name));
            uuids.map(str::to_owned).collect()
        }
        (None, Layout::Nested) => return Ok(None),
        (None, Layout::Flat) => registered(backend)?,
    };
    uuids.retain(|uuid| is_component(uuid));
    uuids.sort_unstable();
    uuids.dedup();
    Ok(Some(uuids))
}

fn registered(backend: &dyn Backend) -> Result<Vec<String>, ApiError> {
    let files = backend.list(VM_LIST, FileKind::Key)?;
    if files.len() > VMS_MAX {
        let message = format!("the backup store lists more than {VMS_MAX} VMs; check its URL");
        return Err(ApiError::new(Code::StoreRefused, message));
    }
    let uuids = map_in_parallel(&files, THREADS, |file| read(backend, &file.name))?;
    Ok(uuids.into_iter().flatten().collect())
}

fn read(backend: &dyn Backend, name: &str) -> Result<Option<String>, ApiError> {
    let stored = backend.get(VM_LIST, FileKind::Key, name, 0..UUID_BYTES_MAX)?;
    let intact = stored.filter(|uuid| sha256_hex(uuid) == name);
    Ok(intact.and_then(|uuid| String::from_utf8(uuid).ok()))
}
