//! Tests of `ctl` and `activate.sh` on a copy of sysfs's layout, in which files stand in for the devices.

use std::os::unix::fs::symlink;
use std::process::Command;

use tempfile::TempDir;

use super::*;

const ACTIVATE: &str = include_str!("../../../../../../deploy/ceph/activate.sh");
const UUID: &str = "0f3a5c1e-7b2d-4e6f-8a90-123456789abc";

struct Host(TempDir);

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        host.write("etc/ceph/drover/osd.0", UUID);
        host.write("etc/ceph/ceph.conf", "fsid = a\n");
        host.write("var/lib/ceph/osd/ceph-0/ready", "");
        fs::create_dir_all(host.path("sys/block")).unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        fs::canonicalize(self.0.path()).unwrap().join(name)
    }

    fn sys(&self, disk: &str) -> PathBuf {
        fs::canonicalize(self.path(&format!("sys/block/{disk}"))).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn add_disk(&self, bus: &str, disk: &str, attributes: &[(&str, &str)]) {
        let folder = format!("sys/devices/{bus}/{disk}");
        self.write(&format!("{folder}/size"), "8192\n");
        for (name, value) in attributes {
            self.write(&format!("{folder}/{name}"), &format!("{value}\n"));
        }
        symlink(self.path(&folder), self.path(&format!("sys/block/{disk}"))).unwrap();
    }

    fn add_osd_disk(&self, bus: &str, disk: &str, wwid: &str) {
        self.add_disk(bus, disk, &[("device/wwid", wwid)]);
        self.write(&format!("sys/block/{disk}/{disk}1/start"), "2048\n");
        self.write(&format!("sys/block/{disk}/{disk}1/size"), "4096\n");
        let label = format!("bluestore block device\n{UUID}\n");
        self.write(&format!("dev/{disk}1"), &label);
        self.write(
            &format!("dev/{disk}"),
            &format!("{}{label}", "\0".repeat(1 << 20)),
        );
    }

    /// Adds dm-0 with this UUID on top of sda and sdb.
    fn add_map(&self, uuid: &str) {
        let slaves = [("slaves/sda", ""), ("slaves/sdb", "")];
        self.add_disk("virtual", "dm-0", &slaves);
        self.write("sys/block/dm-0/dm/uuid", uuid);
        self.write("sys/block/dm-0/dm/name", "mpatha");
        for disk in ["sda", "sdb"] {
            let holders = self.sys(disk).join("holders");
            fs::create_dir(&holders).unwrap();
            symlink(self.sys("dm-0"), holders.join("dm-0")).unwrap();
        }
    }

    /// Returns the partition that osd.0 would open, or the script's message.
    fn activate(&self) -> std::result::Result<String, String> {
        // These functions replace the calls that need root or Ceph.
        const MOCKS: &str = r#"chown() { :; }; timeout() { [ "$2" = setpriv ] && shift 7 && "$@"; }"#;
        let script = ["/etc/ceph", "/run/", "/var/lib/", "/sys/block", "/dev/"]
            .into_iter()
            .fold(ACTIVATE.to_owned(), |text, folder| {
                text.replace(folder, &format!(".{folder}"))
            })
            .replace("./dev/null", "/dev/null");
        let ended = Command::new("sh")
            .arg("-c")
            .arg(format!("{MOCKS}\n{script}"))
            .args(["drover-activate", "osd", "0"])
            .current_dir(self.0.path())
            .output()
            .unwrap();
        if ended.status.code() == Some(255) {
            return Err(String::from_utf8(ended.stderr).unwrap());
        }
        assert!(ended.status.success(), "{ended:?}");
        let link = fs::read_link(self.path("var/lib/ceph/osd/ceph-0/block")).unwrap();
        Ok(link.display().to_string())
    }
}

#[test]
fn only_visible_disks_with_the_same_id_and_size_can_be_paths() {
    let host = Host::new();
    let disks: [(&str, &[(&str, &str)]); 10] = [
        ("sda", &[("device/wwid", "naa.1")]),
        ("sdb", &[("device/wwid", "naa.1")]),
        ("sdc", &[("device/wwid", "naa.1"), ("size", "4096")]),
        ("sdd", &[("device/wwid", "")]),
        ("sde", &[("device/wwid", "")]),
        ("vda", &[("serial", "disk")]),
        ("vdb", &[("serial", "disk")]),
        ("nvme0n1", &[("wwid", "eui.1"), ("device/serial", "S1")]),
        ("nvme0c0n1", &[("wwid", "eui.1"), ("hidden", "1")]),
        ("nvme0n2", &[("wwid", "eui.2"), ("device/serial", "S1")]),
    ];
    for (disk, attributes) in disks {
        host.add_disk("pci0", disk, attributes);
    }
    let others = |disk: &str| with_same_id(&host.sys(disk), &host.path("sys/block"));
    assert_eq!(others("sda"), [host.sys("sdb")]);
    for disk in ["sdc", "sdd", "vda", "nvme0n1", "nvme0n2"] {
        assert!(others(disk).is_empty(), "{disk}");
    }
}

#[test]
fn a_multipath_device_and_its_paths_are_refused_with_a_remedy() {
    let host = Host::new();
    host.add_osd_disk("pci0", "sda", "naa.1");
    host.add_osd_disk("pci1", "sdb", "naa.1");
    host.add_map("mpath-35000c5");
    for disk in ["dm-0", "sda", "sdb"] {
        let message = check_no_multipath(disk, &host.sys(disk)).unwrap_err().message;
        for part in [
            "WWID 35000c5 ",
            "`multipath -f mpatha`",
            "`ctl ceph join /dev/sda`",
        ] {
            assert!(message.contains(part), "{message}");
        }
    }
    let message = host.activate().unwrap_err();
    assert!(message.contains("multipath has taken ./dev/sda"), "{message}");

    host.write("sys/block/dm-0/dm/uuid", "LVM-abc");
    assert!(check_no_multipath("sda", &host.sys("sda")).is_ok());
}

#[test]
fn an_osd_starts_on_a_readable_path_of_its_disk() {
    let host = Host::new();
    host.add_osd_disk("pci1", "sdb", "naa.1");
    assert_eq!(host.activate().unwrap(), "./dev/sdb1");
    host.add_osd_disk("pci0", "sda", "naa.1");
    assert_eq!(host.activate().unwrap(), "./dev/sda1");
    fs::remove_file(host.path("dev/sda1")).unwrap();
    assert_eq!(host.activate().unwrap(), "./dev/sdb1");
}

#[test]
fn an_osd_does_not_start_beside_a_copy_of_its_disk() {
    for (bus, ids) in [
        ("pci0", ["naa.1", "naa.2"]),
        ("pci0", ["", ""]),
        ("pci0/usb1", ["naa.1", "naa.1"]),
    ] {
        let host = Host::new();
        host.add_osd_disk(bus, "sda", ids[0]);
        assert_eq!(host.activate().unwrap(), "./dev/sda1");
        host.add_osd_disk(bus, "sdb", ids[1]);
        let message = host.activate().unwrap_err();
        assert!(
            message.contains("./dev/sda1 ./dev/sdb1"),
            "{bus} {ids:?}: {message}"
        );
    }
}
