//! Checks whether a pool shares a file system with the agent's data folder or a controller's log. If so, only the
//! [reserve](drover_proto::space) keeps guests from using up the space that these daemons need.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use drover_proto::v1::HostCheck;

use super::controller_disk::log_folder;

/// Warns if the pool in `folder` shares a file system with the agent's or the controller's folder; blocks on storage.
pub fn check(pool: &str, folder: &Path, agent_dir: &Path) -> Option<HostCheck> {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let (pool_device, log) = (device(folder)?, log_folder(agent_dir));
    let others = [
        ("the agent's data folder", agent_dir),
        ("the controller's log", log.as_path()),
    ];
    let shared = others
        .iter()
        .filter(|(_, path)| device(path) == Some(pool_device));
    let shared: Vec<&str> = shared.map(|(name, _)| *name).collect();
    (!shared.is_empty()).then(|| {
        HostCheck::warning(
            "pool-space",
            format!(
                "{pool}: it shares its file system with {}, so its volumes can use all space except the reserve",
                shared.join(" and ")
            ),
            format!("give {} a file system of its own", folder.display()),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_names_the_folders_on_the_file_system_of_the_pool() {
        let root = tempfile::tempdir().unwrap();
        let agent = root.path().join("agent");
        let message = |pool: &Path| check("fast", pool, &agent).map(|check| check.message);
        fs::create_dir(&agent).unwrap();
        assert!(
            message(root.path())
                .unwrap()
                .contains("with the agent's data folder, so")
        );
        fs::create_dir(root.path().join("controller")).unwrap();
        assert!(
            message(root.path())
                .unwrap()
                .contains("folder and the controller's log, so")
        );
        assert_eq!(message(Path::new("/proc")), None);
    }
}
