//! Storage that loses writes. A failed flush: the kernel says so once, and the disk for as long as the VM has it. A lost
//! lock: the run ends.

use std::fs::{File, TryLockError};
use std::sync::{Arc, mpsc};

use drover_proto::Code;
use drover_vmm::block::disk::Disk;
use drover_vmm::devices::virtio::blk::Blk;
use drover_vmm::run::gate::LeasedResource;

use crate::driver::Rig;
use crate::flaky::Flaky;

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const OK: u8 = 0;
const IO_ERROR: u8 = 1;

#[test]
fn after_a_flush_that_failed_none_says_done_and_nobody_else_gets_the_disk() {
    let Some(flaky) = Flaky::mount(1 << 20) else {
        return;
    };
    let disk = Arc::new(Disk::open(&flaky.file(), false, "vol-1").unwrap());
    let mut rig = Rig::new(Arc::new(Blk::new(disk.clone(), 1)));
    rig.start();
    let written = [7; 512];
    assert_eq!(rig.request(OUT, 3, &written, 0).0, OK);
    assert_eq!(rig.request(FLUSH, 0, &[], 0).0, OK);
    disk.check_synced().unwrap();
    flaky.fail_once();
    for _ in 0..3 {
        assert_eq!(rig.request(OUT, 3, &written, 0).0, OK);
        assert_eq!(rig.request(FLUSH, 0, &[], 0).0, IO_ERROR);
    }
    assert_eq!(rig.request(IN, 3, &[], 512), (OK, written.to_vec()));
    for refused in [disk.sync(), disk.check_synced()] {
        let fault = refused.unwrap_err();
        assert!(
            fault.code == Code::DiskUnusable && fault.message.contains("may be lost"),
            "{fault}"
        );
    }
    assert!(disk.connection_status().error.contains("could not be synced"));
    // The next run opens it anew.
    let next = Disk::open(&flaky.file(), false, "vol-1").unwrap();
    next.sync().unwrap();
}

#[test]
fn shared_storage_that_refuses_a_request_ends_the_run_which_keeps_its_lock_until_then() {
    let written = [7; 512];
    for (read_only, kind, data, room) in [
        (false, OUT, &written[..], 0),
        (false, FLUSH, &[], 0),
        (true, IN, &[], 512),
    ] {
        let Some(flaky) = Flaky::mount(1 << 20) else {
            return;
        };
        let disk = Arc::new(Disk::open(&flaky.file(), read_only, "vol-1").unwrap());
        let (tell, lost) = mpsc::channel();
        disk.set_lost_handler(Arc::new(move |fault| tell.send(fault).unwrap()));
        disk.acquire().unwrap();
        let mut rig = Rig::new(Arc::new(Blk::new(disk.clone(), 1)));
        rig.start();
        // A guest's own mistake ends nothing.
        assert_eq!(rig.request(IN, 1 << 40, &[], 512).0, IO_ERROR);
        assert!(lost.try_recv().is_err());

        flaky.fail_all();
        assert_eq!(rig.request(kind, 0, data, room).0, IO_ERROR);
        let fault = lost.try_recv().expect("before the guest is answered");
        assert!(
            fault.code == Code::DiskUnusable && fault.message.contains("lock"),
            "{fault}"
        );
        let other = File::open(flaky.file()).unwrap();
        assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
    }
}
