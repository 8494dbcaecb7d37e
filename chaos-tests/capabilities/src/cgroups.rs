//! Probes for control groups (cgroups(7)).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::Probe;

const MOUNT: &str = "/sys/fs/cgroup";
const CONTROLLERS: [&str; 2] = ["memory", "pids"];

/// Creates a group below `parent` and removes it again.
fn can_create_in(parent: &Path) -> Probe {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let group = parent.join(format!("drover-probe-{}-{number}", std::process::id()));
    fs::create_dir(&group)
        .and_then(|()| fs::remove_dir(&group))
        .map_err(|error| format!("cannot create a control group in {}: {error}", parent.display()))
}

/// This process's group for a controller, relative to the hierarchy's root. Version 2 has the empty controller name.
fn own_group(controller: &str) -> Result<PathBuf, String> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers
            .split(',')
            .any(|name| name == controller)
            .then(|| path.into())
    });
    group.ok_or_else(|| format!("this process is in no control group for {controller:?}"))
}

pub fn limits() -> Probe {
    let mount = Path::new(MOUNT);
    let Ok(available) = fs::read_to_string(mount.join("cgroup.controllers")) else {
        return CONTROLLERS
            .into_iter()
            .try_for_each(|controller| can_create_in(&mount.join(controller).join(own_group(controller)?)));
    };
    for controller in CONTROLLERS {
        if !available.split_whitespace().any(|name| name == controller) {
            return Err(format!("{MOUNT} has no {controller} controller"));
        }
    }
    // In version 2, only the real root group can both contain processes and limit its children. It has no type.
    let own = mount.join(own_group("")?);
    if own.join("cgroup.type").exists() {
        return Err(format!(
            "the control group {} is not the root group",
            own.display()
        ));
    }
    can_create_in(mount)
}

pub fn version_2() -> Probe {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount = mounts
        .lines()
        .find(|line| line.contains(" - cgroup2 "))
        .and_then(|line| line.split_whitespace().nth(4));
    can_create_in(Path::new(mount.ok_or("no cgroup2 file system is mounted")?))
}
