//! Large frames, which the kernel copies between a NIC's backend and the guest's memory.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_capabilities::{Capability, require};
use drover_migration::vm::PageSet;
use drover_vmm::devices::saved::SavedDevice;
use drover_vmm::devices::virtio::Device;
use drover_vmm::devices::virtio::net::{F_GUEST_TSO4, F_HOST_TSO4, F_MRG_RXBUF, FRAME_BYTES_MAX};
use drover_vmm::devices::virtio::pci::Work;
use drover_vmm::memory::uffd::Uffd;

use crate::driver::{DATA, MEMORY_BYTES, USED};
use crate::nic::Nic;
use crate::virtio_net::{HEADER, buffer, frame, in_chains};

const PAGE: u64 = 4096;
/// The flags and the type in the header of a TCP segment that is larger than the MTU.
const SEGMENTED: [u8; 2] = [1, 1];

/// A NIC that has just received a large frame, and has buffers of these sizes.
fn receiving(without: u64, rooms: &[u32]) -> Nic {
    let mut nic = Nic::without(without);
    nic.far.send(&frame(20_000, 0)).unwrap();
    nic.receive.submit(&nic.rig, 0, &[(buffer(9), 30_000, true)]);
    assert_eq!(
        (nic.rig.run(), nic.receive.used(&nic.rig).len(), buffered(&nic)),
        (1, 1, 1)
    );
    for (index, &room) in (0u16..).zip(rooms) {
        nic.receive
            .submit(&nic.rig, index, &[(buffer(index.into()), room, true)]);
    }
    nic
}

fn buffered(nic: &Nic) -> usize {
    nic.cable.buffered.swap(0, Ordering::Relaxed)
}

fn assert_receives(nic: &mut Nic, frame: Vec<u8>, heads: &[u32]) {
    assert_eq!(nic.rig.run(), 1);
    let used = nic.receive.used(&nic.rig);
    assert!(used.iter().map(|(head, _)| head).eq(heads), "{used:?}");
    let bytes = used
        .iter()
        .flat_map(|&(head, len)| nic.rig.read(buffer(head.into()), len as usize));
    assert!(bytes.eq(in_chains(frame, u16::try_from(heads.len()).unwrap())));
}

/// The addresses of the pages that were marked since the last call.
fn dirty(nic: &Nic) -> Vec<u64> {
    let mut written = PageSet::empty(nic.rig.memory.pages());
    nic.rig.memory.fetch_written(&mut written);
    let pages = written.runs().into_iter().flat_map(|run| run.first..run.end());
    pages.map(|page| page * PAGE).collect()
}

/// Serves one chain while the page at `gpa` is missing, as in a post-copy. Calls `meanwhile` when the device waits for it.
fn serve_with_missing_page(nic: &Nic, gpa: u64, meanwhile: impl FnOnce()) {
    let (uffd, memory) = (Uffd::open().unwrap(), &nic.rig.memory);
    // Fills all other holes.
    nic.rig
        .write(0, &nic.rig.read(0, usize::try_from(MEMORY_BYTES).unwrap()));
    memory.zero_pages(gpa / PAGE, 1).unwrap();
    memory.catch_missing(&uffd).unwrap();
    let device = nic.rig.device.clone();
    let worker = std::thread::spawn(move || device.step());
    let mut faults = Vec::new();
    uffd.faults(Duration::from_secs(60), &mut faults).unwrap();
    assert_eq!(memory.page_at(faults[0]), Some(gpa / PAGE));
    meanwhile();
    memory.place(&uffd, gpa / PAGE, None, 1).unwrap();
    assert!(worker.join().unwrap());
}

#[test]
fn a_large_frame_is_sent_unbuffered_with_its_checked_header() {
    let mut nic = Nic::without(F_HOST_TSO4);
    let (out, parts) = (
        frame(40_000, 1),
        [
            (DATA, 5, false),
            (DATA + 5, 5000, false),
            (DATA + 5005, 35_007, false),
        ],
    );
    nic.rig.write(DATA, &out);
    // Only the host may say that a checksum is verified.
    for (header, sent) in [([2, 0], vec![out]), (SEGMENTED, vec![])] {
        nic.rig.write(DATA, &header);
        nic.transmit.submit(&nic.rig, 0, &parts);
        assert_eq!((nic.rig.run(), buffered(&nic)), (1, 0));
        assert!(nic.sent() == sent, "{header:?}");
    }
}

#[test]
fn a_large_frame_is_not_sent_if_any_of_its_pages_arrives_after_the_lease() {
    if !require(&[Capability::Userfaultfd]) {
        return;
    }
    for page in 0..6 {
        for (deadline_ns, sent) in [(1, 0), (u64::MAX, 1)] {
            let mut nic = Nic::without(0);
            let parts = [(buffer(1), 12, false), (DATA + PAGE - 1, 4 * 4096 + 2, false)];
            nic.transmit.submit(&nic.rig, 0, &parts);
            serve_with_missing_page(&nic, DATA + page * PAGE, || {
                nic.rig.gate.open(deadline_ns).unwrap()
            });
            assert_eq!((nic.sent().len(), buffered(&nic)), (sent, 0), "page {page}");
        }
    }
}

#[test]
fn frames_after_a_large_one_are_received_unbuffered_and_use_only_the_chains_they_need() {
    let mut nic = receiving(0, &[5, 20_007, 30_000, 40_000, 2000, 70_000]);
    assert_eq!(nic.rig.device.work(), Work::NoInput);
    let cases: [(usize, &[u32], usize); 4] = [
        (20_000, &[0, 1], 0),
        (FRAME_BYTES_MAX - HEADER, &[2, 3], 0),
        (60, &[4], 0),
        (61, &[5], 1),
    ];
    for (len, heads, copies) in cases {
        nic.far.send(&frame(len, len)).unwrap();
        assert_receives(&mut nic, frame(len, len), heads);
        assert_eq!(buffered(&nic), copies, "{len}");
    }
}

#[test]
fn a_frame_that_exceeds_the_available_chains_is_saved_whole_and_received_later() {
    let mut nic = receiving(0, &[10_000, 10_000]);
    nic.far.send(&frame(30_000, 1)).unwrap();
    assert_eq!((nic.rig.run(), buffered(&nic)), (0, 0));
    assert!(matches!(nic.net.save(), SavedDevice::Net(net) if net.held == [frame(30_000, 1)]));
    nic.far.send(&frame(20_000, 2)).unwrap();
    nic.receive.submit(&nic.rig, 2, &[(buffer(2), 20_000, true)]);
    assert_receives(&mut nic, frame(30_000, 1), &[0, 1, 2]);
}

#[test]
fn large_frames_that_the_driver_cannot_accept_use_no_chain() {
    let mut segmented = frame(18_000, 1);
    segmented[..2].copy_from_slice(&SEGMENTED);
    for refused in [segmented, frame(30_000, 1)] {
        let mut nic = receiving(F_GUEST_TSO4 | F_MRG_RXBUF, &[20_000, 20_000]);
        nic.far.send(&refused).unwrap();
        assert_eq!(nic.rig.run(), 0);
        nic.far.send(&frame(19_000, 2)).unwrap();
        assert_receives(&mut nic, frame(19_000, 2), &[0]);
        assert_eq!(buffered(&nic), 0);
    }
}

#[test]
fn the_pages_of_a_large_frame_are_marked_after_they_were_written() {
    if !require(&[Capability::Userfaultfd]) {
        return;
    }
    let nic = receiving(0, &[8192, 40_000, 40_000]);
    nic.far.send(&frame(20_000, 1)).unwrap();
    // A migration fetches the marks in the middle of the write.
    serve_with_missing_page(&nic, buffer(1), || nic.rig.memory.forget_written());
    let pages = [
        USED,
        buffer(0),
        buffer(0) + PAGE,
        buffer(1),
        buffer(1) + PAGE,
        buffer(1) + 2 * PAGE,
    ];
    assert_eq!((dirty(&nic), buffered(&nic)), (pages.to_vec(), 0));
}
