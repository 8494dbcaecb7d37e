use std::os::unix::fs::MetadataExt;

use drover_capabilities::{Capability, require};
use drover_migration::vm::PageSet;

use super::*;

/// Pages of 4 KiB in a huge one.
const HUGE_PAGES: u64 = (2 << 20) / PAGE;

#[test]
fn memory_beyond_three_gibibytes_continues_after_the_hole() {
    assert_eq!(
        layout(64 << 20),
        vec![Region {
            gpa: 0,
            len: 64 << 20
        }]
    );
    assert_eq!(
        layout((3 << 30) + (1 << 20)),
        vec![
            Region { gpa: 0, len: 3 << 30 },
            Region {
                gpa: 4 << 30,
                len: 1 << 20
            }
        ]
    );
}

#[test]
fn pages_are_numbered_densely_across_the_hole() {
    let memory = Memory::new((3 << 30) + (1 << 20), true).unwrap();
    let edge = (3 << 30) / PAGE;
    let data: Vec<u8> = (0..2 * PAGE_SIZE)
        .map(|i| if i < PAGE_SIZE { 1 } else { 2 })
        .collect();
    memory.write_pages(edge - 1, &data).unwrap();
    let byte: u8 = memory.mapped().read_obj(GuestAddress(HOLE_END)).unwrap();
    assert_eq!(byte, 2);
    let mut back = vec![0; data.len()];
    memory.read_pages(edge - 1, &mut back).unwrap();
    assert_eq!(back, data);
    let mut written = PageSet::empty(memory.pages());
    memory.fetch_written(&mut written);
    assert_eq!(written.count(), 2);
    memory.fetch_written(&mut written);
    assert_eq!(written.count(), 2);
}

#[test]
fn holes_end_at_written_pages() {
    let memory = Memory::new((3 << 30) + (1 << 20), false).unwrap();
    let edge = (3 << 30) / PAGE;
    memory.write_pages(edge + 5, &[7; PAGE_SIZE]).unwrap();
    assert_eq!(memory.hole_length(0, edge), edge);
    assert_eq!(memory.hole_length(edge, 20), 5);
    assert_eq!(memory.hole_length(edge + 5, 1), 0);
    assert_eq!(memory.hole_length(edge + 6, 20), 20);
    assert_eq!(memory.hole_length(u64::MAX, 20), 0);
}

#[test]
fn adopted_memory_is_shared_and_read_only_until_it_is_opened() {
    let bytes = (3 << 30) + (1 << 20);
    let first = Memory::new(bytes, true).unwrap();
    let last = first.pages() - 1;
    first.write_pages(last, &[5; PAGE_SIZE]).unwrap();
    let second = Memory::adopt(first.file(), layout(bytes), true).unwrap();
    let mut page = [0; PAGE_SIZE];
    second.read_pages(last, &mut page).unwrap();
    assert_eq!(page, [5; PAGE_SIZE]);
    // The kernel writes on behalf of KVM as it does for read(2): not to a read-only mapping.
    let mut zeroes = File::open("/dev/zero").unwrap();
    let into = |memory: &Memory, zeroes: &mut File| {
        memory
            .mapped()
            .read_exact_volatile_from(GuestAddress(0), zeroes, PAGE_SIZE)
            .is_ok()
    };
    assert!(!into(&second, &mut zeroes), "it was written to");
    second.open().unwrap();
    assert!(into(&second, &mut zeroes));
    drop(second);
    first.read_pages(last, &mut page).unwrap();
    assert_eq!(page, [5; PAGE_SIZE], "it outlives whoever adopted it");
}

#[test]
fn memory_of_the_wrong_size_or_read_only_is_not_adopted() {
    let memory = Memory::new(2 << 20, true).unwrap();
    for bytes in [1 << 20, 3 << 20] {
        let fault = Memory::adopt(memory.file(), layout(bytes), true).unwrap_err();
        assert_eq!(fault.code, Code::BadState);
        assert!(fault.message.contains("2097152 bytes"), "{fault}");
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("memory");
    std::fs::write(&path, vec![0; 1 << 20]).unwrap();
    for wrong in [File::open(&path).unwrap(), File::open(dir.path()).unwrap()] {
        assert_eq!(
            Memory::adopt(&wrong, layout(1 << 20), true).unwrap_err().code,
            Code::BadState
        );
    }
}

#[test]
fn pages_outside_the_guest_are_refused() {
    let memory = Memory::new(1 << 20, true).unwrap();
    for first in [256, u64::MAX, u64::MAX / PAGE] {
        assert_eq!(
            memory.write_pages(first, &[0; PAGE_SIZE]).unwrap_err().code,
            Code::BadFrame
        );
        assert_eq!(memory.zero_pages(first, 1).unwrap_err().code, Code::BadFrame);
    }
    assert_eq!(memory.zero_pages(0, u64::MAX).unwrap_err().code, Code::BadFrame);
    assert_eq!(memory.write_pages(0, &[0; 100]).unwrap_err().code, Code::BadFrame);
}

#[test]
fn first_and_repeated_writes_read_back_and_are_marked() {
    for huge_pages in [false, true] {
        let memory = Memory::new(4 << 20, huge_pages).unwrap();
        memory.write_pages(4, &[1; 2 * PAGE_SIZE]).unwrap();
        memory.write_pages(3, &[2; 4 * PAGE_SIZE]).unwrap();
        memory.write_pages(5, &[3; PAGE_SIZE]).unwrap();
        let mut back = vec![9; 6 * PAGE_SIZE];
        memory.read_pages(2, &mut back).unwrap();
        let bytes: Vec<u8> = back.iter().step_by(PAGE_SIZE).copied().collect();
        assert_eq!(bytes, [0, 2, 2, 3, 2, 0]);
        let mut written = PageSet::empty(memory.pages());
        memory.fetch_written(&mut written);
        assert_eq!(written.count(), 4);
        if !huge_pages {
            // Page 7 was read through the mapping, which allocated a page.
            assert_eq!(memory.hole_length(8, 100), 100);
        }
        assert_eq!(memory.hole_length(HUGE_PAGES, 100), 100, "the huge page after it");
    }
}

#[test]
fn a_large_guest_is_mapped_in_contiguous_pieces() {
    let tib = split_regions(&layout(1 << 40), PIECE_BYTES_MAX);
    assert!(
        tib.len() == 65 && tib.iter().all(|piece| piece.len <= PIECE_BYTES_MAX),
        "{tib:?}"
    );
    let bytes = PIECE_BYTES_MAX + (4 << 30);
    let memory = Memory::new(bytes, true).unwrap();
    assert_eq!((memory.layout().len(), memory.pieces().len()), (2, 3));
    let told: u64 = memory.pieces().iter().map(|piece| piece.len).sum();
    assert_eq!((told, memory.regions().count()), (bytes, 3));
    let edge = ((3 << 30) + PIECE_BYTES_MAX) / PAGE;
    let data: Vec<u8> = (0..2 * PAGE_SIZE)
        .map(|at| if at < PAGE_SIZE { 1 } else { 2 })
        .collect();
    memory.write_pages(edge - 1, &data).unwrap();
    let mut back = vec![0; data.len()];
    memory.read_pages(edge - 1, &mut back).unwrap();
    assert_eq!(back, data);
    let byte: u8 = memory
        .mapped()
        .read_obj(GuestAddress(HOLE_END + PIECE_BYTES_MAX))
        .unwrap();
    assert_eq!(byte, 2);
    let mut written = PageSet::empty(memory.pages());
    memory.fetch_written(&mut written);
    assert!(written.count() == 2 && written.contains(edge - 1) && written.contains(edge));
}

/// Memory of 1 MiB on a file system with less space.
fn scarce(bytes: u64) -> Memory {
    let file = backing::in_own_tmpfs("never", bytes).unwrap();
    file.set_len(1 << 20).unwrap();
    Memory::map_file(&file, layout(1 << 20), false).unwrap()
}

#[test]
fn an_exhausted_host_is_an_error_and_not_a_signal() {
    let (memory, page) = (scarce(16 * PAGE), [5; PAGE_SIZE]);
    let exhausted = |first| {
        let fault = memory.write_pages(first, &page).unwrap_err();
        assert_eq!(fault.code, Code::MemoryExhausted, "{fault}");
    };
    memory.write_pages(0, &[1; 16 * PAGE_SIZE]).unwrap();
    exhausted(16);
    memory.write_pages(3, &page).unwrap();
    memory.zero_pages(0, 4).unwrap();
    memory.write_pages(16, &[2; 4 * PAGE_SIZE]).unwrap();
    // Page 0 was written, so it would be written through the mapping: that would kill this process.
    exhausted(0);
    exhausted(3);
    let mut back = vec![9; 6 * PAGE_SIZE];
    memory.read_received(0, &mut back).unwrap();
    assert!(back[..4 * PAGE_SIZE].iter().all(|byte| *byte == 0));
    assert!(back[4 * PAGE_SIZE..].iter().all(|byte| *byte == 1));
    memory.zero_pages(19, 1).unwrap();
    memory.write_pages(0, &page).unwrap();
}

#[test]
fn pages_filled_in_place_count_as_received() {
    let file = backing::in_own_tmpfs("within_size", 2 << 20).unwrap();
    file.set_len(4 << 20).unwrap();
    let memory = Memory::map_file(&file, layout(4 << 20), true).unwrap();
    assert!(memory.fill_received(3, 2, &mut |out| out.fill(9)));
    let mut read = [1; 3 * PAGE_SIZE];
    memory.read_received(3, &mut read).unwrap();
    assert_eq!(
        read[..],
        [[9; PAGE_SIZE], [9; PAGE_SIZE], [0; PAGE_SIZE]].concat()
    );
    memory.zero_pages(0, 2 * HUGE_PAGES).unwrap();
    memory.read_pages(3, &mut read).unwrap();
    assert_eq!(read, [0; 3 * PAGE_SIZE]);
    assert!(!memory.fill_received(2 * HUGE_PAGES - 1, 2, &mut |_| panic!("beyond memory")));
}

#[test]
fn an_exhausted_host_is_an_error_with_huge_pages_too() {
    let file = backing::in_own_tmpfs("within_size", 2 << 20).unwrap();
    file.set_len(4 << 20).unwrap();
    let memory = Memory::map_file(&file, layout(4 << 20), true).unwrap();
    memory.write_pages(0, &vec![1; 2 << 20]).unwrap();
    assert!(!memory.fill_received(HUGE_PAGES, 1, &mut |_| panic!("a write would be fatal")));
    let fault = memory.write_pages(HUGE_PAGES, &[2; PAGE_SIZE]).unwrap_err();
    assert_eq!(fault.code, Code::MemoryExhausted, "{fault}");
}

#[test]
fn a_written_page_reads_as_zero_after_it_was_zeroed() {
    for huge_pages in [false, true] {
        let memory = Memory::new(4 << 20, huge_pages).unwrap();
        memory.write_pages(3, &[7; 3 * PAGE_SIZE]).unwrap();
        memory.zero_pages(0, 5).unwrap();
        let mut back = vec![0; 3 * PAGE_SIZE];
        memory.read_pages(3, &mut back).unwrap();
        assert!(back[..2 * PAGE_SIZE].iter().all(|&byte| byte == 0));
        assert!(back[2 * PAGE_SIZE..].iter().all(|&byte| byte == 7));
    }
}

#[test]
fn a_write_allocates_only_its_own_huge_page() {
    let memory = Memory::new(8 << 20, true).unwrap();
    // Through the mapping, as a guest writes: the fault allocates as much as possible.
    let address = GuestAddress((HUGE_PAGES + 7) * PAGE);
    memory.mapped().write_obj(0x55_u8, address).unwrap();
    assert!(memory.hole_length(0, 2 * HUGE_PAGES) >= HUGE_PAGES);
    assert_eq!(memory.hole_length(HUGE_PAGES + 7, 1), 0);
    assert_eq!(memory.hole_length(2 * HUGE_PAGES, HUGE_PAGES), HUGE_PAGES);
    memory.zero_pages(HUGE_PAGES, HUGE_PAGES - 1).unwrap();
    memory.write_pages(2 * HUGE_PAGES - 1, &[9; PAGE_SIZE]).unwrap();
    let mut back = vec![1; usize::try_from(2 * HUGE_PAGES * PAGE).unwrap()];
    memory.read_pages(HUGE_PAGES, &mut back).unwrap();
    let set: Vec<usize> = (0..back.len()).filter(|&at| back[at] != 0).collect();
    let last = usize::try_from((HUGE_PAGES - 1) * PAGE).unwrap();
    assert_eq!(set, (last..last + PAGE_SIZE).collect::<Vec<_>>());
}

/// `huge=advise` treats a file as `shmem_enabled=advise` treats the memfd of a VMM without `CAP_SYS_ADMIN`.
#[test]
fn received_pages_are_huge_where_the_kernel_gives_huge_pages_only_on_advice() {
    if !require(&[Capability::Namespaces, Capability::HugePages]) {
        return;
    }
    let file = backing::in_own_tmpfs("advise", 0).unwrap();
    file.set_len(32 << 20).unwrap();
    let memory = Memory::map_file(&file, layout(32 << 20), true).unwrap();
    // Several, because the kernel may find no free huge page for one of them.
    for huge_page in 0..8 {
        memory
            .write_pages(huge_page * HUGE_PAGES, &[7; PAGE_SIZE])
            .unwrap();
    }
    let allocated = file.metadata().unwrap().blocks() * 512;
    assert!(allocated >= backing::HUGE_PAGE, "{allocated} bytes");
    assert!(memory.fill_received(8 * HUGE_PAGES, 1, &mut |out| out.fill(9)));
}
