//! Finds the entries of a pool's folder that Drover has not created, such as a disk that someone has copied there.

use std::path::Path;
use std::{fs, io};

use drover_proto::pool_mark::MARK_FILE;

use super::{GROW_LOCK, WRITER, content_of};
use crate::vmm::id::is_name;

/// The most names in a list.
const NAMES_MAX: usize = 100;

/// The sorted names, with control characters escaped. The folder of the host's `images` may be in the pool.
pub(crate) fn list(pool: &Path, images: &Path) -> io::Result<Vec<String>> {
    let mut names = visible_names(pool)?;
    names.sort();
    let loose = names.iter().filter(|name| {
        let path = pool.join(name);
        let is_expected = [MARK_FILE, "lost+found"].contains(&name.as_str()) || images.starts_with(&path);
        !(is_expected || (is_name(name) && is_volume_folder(&path)))
    });
    Ok(loose
        .take(NAMES_MAX)
        .map(|name| name.escape_debug().to_string())
        .collect())
}

/// Hidden entries are snapshots, bases and temporary files, or belong to the file system.
fn visible_names(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

/// The folder of a new or deleted volume may be empty.
fn is_volume_folder(path: &Path) -> bool {
    let is_own = |name: &String| [WRITER, GROW_LOCK].contains(&name.as_str()) || content_of(name).is_some();
    visible_names(path).is_ok_and(|names| names.is_empty() || names.iter().any(is_own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_files_and_folders_are_listed() {
        let pool = tempfile::tempdir().unwrap();
        let own = [
            MARK_FILE,
            ".bases/a",
            "db/data-7.raw",
            "gone/writer",
            "new/.data-8.raw.host1",
            "images/kernel",
        ];
        for name in own
            .into_iter()
            .chain(["old.raw", "disk", "export/web.qcow2", "a\nb"])
        {
            let path = pool.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let found = list(pool.path(), &pool.path().join("images")).unwrap();
        assert_eq!(found, ["a\\nb", "disk", "export", "old.raw"]);
    }
}
