//! A VM on real KVM with the probe guest: boot, pause, dirty log, save and restore.

use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use drover_migration::vm::PageSet;
use drover_proto::Code;
use drover_proto::cpu::{TSC_KHZ, VARIABLE_TSC};
use drover_proto::v1::KvmCpu;
use drover_vmm::boot;
use drover_vmm::boot::start::Entry;
use drover_vmm::cpu::arch_capabilities::ARCH_CAPABILITIES;
use drover_vmm::cpu::clock::Away;
use drover_vmm::cpu::host::HostCpu;
use drover_vmm::cpu::{features, kvmclock};
use drover_vmm::memory::{HOLE_END, HOLE_START, holes};
use drover_vmm::save;
use drover_vmm::sys::caps;
use drover_vmm::sys::time::{NS_PER_S, boottime_ns};
use drover_vmm::vm::Vm;

use crate::common;
use crate::common::{
    PATIENCE, assert_intact, await_console, empty_vm, empty_vm_of, has_seconds, probe_vm, probe_vm_of,
    seconds,
};

const FOREVER: u64 = u64::MAX;

pub fn copy_memory(from: &Vm, to: &Vm) {
    let mut page = vec![0; 1 << 20];
    for chunk in 0..from.memory().bytes() >> 20 {
        from.memory().read_pages(chunk * 256, &mut page).unwrap();
        to.memory().write_pages(chunk * 256, &page).unwrap();
    }
}

#[test]
fn the_probe_boots_and_finds_its_memory_intact() {
    needs_kvm!();
    let vm = probe_vm(1, "own=16M");
    vm.resume(FOREVER);
    let text = await_console(vm.console(), "second line", has_seconds(2));
    assert!(text.contains("probe up cpus=1"), "{text}");
    assert!(text.contains("clock=kvmclock"), "{text}");
    assert!(*seconds(&text, "written").last().unwrap() > 0);
    assert_intact(&text);
}

/// `inc dword ptr [COUNTER]; jmp` back to it, in 32-bit code: a guest that never leaves by itself.
const COUNT_FOR_EVER: [u8; 8] = [0xff, 0x05, 0, 0, 0x20, 0, 0xeb, 0xf8];
const CODE_PAGE: u64 = 0x100;
const COUNTER_PAGE: u64 = 0x200;

/// A VM that counts.
fn counting_vm() -> Vm {
    let vm = empty_vm(1);
    let mut code = vec![0; 4096];
    code[..COUNT_FOR_EVER.len()].copy_from_slice(&COUNT_FOR_EVER);
    vm.memory().write_pages(CODE_PAGE, &code).unwrap();
    let entry = CODE_PAGE * 4096;
    vm.boot(&[], Entry::Pvh { entry }).unwrap();
    vm
}

fn counter(vm: &Vm) -> u32 {
    let mut page = vec![0; 4096];
    vm.memory().read_pages(COUNTER_PAGE, &mut page).unwrap();
    u32::from_le_bytes(page[..4].try_into().unwrap())
}

fn await_counting(vm: &Vm, from: u32) {
    let began = Instant::now();
    while counter(vm) == from {
        assert!(began.elapsed() < PATIENCE, "the guest does not count");
        std::thread::yield_now();
    }
}

#[test]
fn a_vcpu_leaves_a_guest_that_never_exits_at_the_deadline_with_nobody_to_stop_it() {
    needs_kvm!();
    let vm = Arc::new(counting_vm());
    vm.resume(boottime_ns() + NS_PER_S);
    // Held back it is mostly at rest when the deadline comes.
    for throttle in [0, 0, 99] {
        vm.throttle(throttle);
        await_counting(&vm, counter(&vm));
        // The lease is prolonged while it executes.
        let deadline = boottime_ns() + 2 * NS_PER_S;
        vm.resume(deadline);
        // Saving waits until the vCPU is out.
        let (out, seen) = mpsc::channel();
        let saver = vm.clone();
        std::thread::spawn(move || out.send((saver.save().map(drop), boottime_ns())));
        let (saved, at) = seen.recv_timeout(PATIENCE).expect("the vCPU leaves");
        saved.unwrap();
        assert!(at >= deadline, "out before the prolonged lease was over");
        vm.resume(boottime_ns() + 2 * NS_PER_S);
    }
}

/// How far the guest counts in a tenth of a second of the host's.
fn counted(vm: &Vm) -> u32 {
    let before = counter(vm);
    let until = boottime_ns() + NS_PER_S / 10;
    while boottime_ns() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
    counter(vm).wrapping_sub(before)
}

#[test]
fn a_throttled_guest_gets_its_share_and_all_of_the_time_when_it_is_let_go() {
    needs_kvm!();
    let vm = counting_vm();
    vm.resume(FOREVER);
    await_counting(&vm, counter(&vm));
    // By turns, so that whatever else the host does slows both.
    let (mut free, mut throttled) = (0, 0);
    for _ in 0..20 {
        vm.throttle(97);
        assert_eq!(vm.throttled(), 97);
        throttled += counted(&vm);
        vm.throttle(0);
        free += counted(&vm);
    }
    assert!(
        throttled > 0 && throttled < free / 2,
        "{throttled} of {free} in 3 % of the time"
    );
}

#[test]
fn a_throttled_guest_makes_progress_and_stands_still_when_it_is_paused() {
    needs_kvm!();
    let vm = counting_vm();
    for percent in [1, 50, 99] {
        vm.throttle(percent);
        for _ in 0..30 {
            vm.resume(FOREVER);
            await_counting(&vm, counter(&vm));
            vm.pause();
            let at = counter(&vm);
            vm.save().unwrap();
            assert_eq!(counter(&vm), at, "a paused guest counted");
        }
    }
}

#[test]
fn two_vcpus_both_work() {
    needs_kvm!();
    let vm = probe_vm(2, "own=16M cpus=2");
    vm.resume(FOREVER);
    let text = await_console(vm.console(), "second line", has_seconds(2));
    assert!(text.contains("probe up cpus=2"), "{text}");
    assert_intact(&text);
}

#[test]
fn an_elf_without_a_pvh_note_is_entered_by_the_linux_protocol() {
    needs_kvm!();
    let mut kernel = std::fs::read(common::probe()).unwrap();
    let headers = u64::from_le_bytes(kernel[32..40].try_into().unwrap()) as usize;
    let count = usize::from(u16::from_le_bytes([kernel[56], kernel[57]]));
    for header in (0..count).map(|index| headers + index * 56) {
        // PT_NOTE becomes PT_NULL.
        if kernel[header..header + 4] == [4, 0, 0, 0] {
            kernel[header] = 0;
        }
    }
    let vm = empty_vm(1);
    let entry = boot::load_bytes(vm.memory(), &kernel, None, "own=1M", 1).unwrap();
    assert!(matches!(entry, boot::start::Entry::Linux64 { .. }));
    vm.boot(&[], entry).unwrap();
    vm.resume(FOREVER);
    assert_intact(&await_console(vm.console(), "first line", has_seconds(1)));
}

#[test]
fn a_paused_guest_writes_nothing_and_resumes_where_it_was() {
    needs_kvm!();
    let vm = probe_vm(2, "own=16M");
    vm.resume(FOREVER);
    await_console(vm.console(), "first line", has_seconds(1));
    for _ in 0..20 {
        vm.start_dirty_log().unwrap();
        vm.pause();
        let mut dirty = PageSet::empty(vm.memory().pages());
        vm.fetch_dirty(&mut dirty).unwrap();
        let mut later = PageSet::empty(vm.memory().pages());
        vm.fetch_dirty(&mut later).unwrap();
        assert_eq!(later.count(), 0, "a paused guest wrote");
        vm.stop_dirty_log().unwrap();
        vm.announce_pause();
        vm.resume(FOREVER);
    }
    let before = seconds(&common::text(vm.console()), "t").len();
    let text = await_console(vm.console(), "next line", has_seconds(before + 2));
    assert_intact(&text);
}

#[test]
fn the_dirty_log_finds_what_the_guest_and_the_vmm_write() {
    needs_kvm!();
    let vm = probe_vm(1, "own=16M hot=4M");
    vm.resume(FOREVER);
    await_console(vm.console(), "first line", has_seconds(1));
    vm.start_dirty_log().unwrap();
    let mut pages = vec![0; vm.memory().bytes() as usize];
    vm.memory().read_pages(0, &mut pages).unwrap();
    let seen = seconds(&common::text(vm.console()), "t").len();
    await_console(vm.console(), "next line", has_seconds(seen + 1));
    let mut dirty = PageSet::empty(vm.memory().pages());
    vm.peek_dirty(&mut dirty).unwrap();
    let looked_at = dirty.clone();
    assert!(dirty.count() > 0, "the guest writes, and a look saw nothing");
    vm.pause();
    let own = vm.memory().pages() - 1;
    vm.memory().write_pages(own, &[0xa5; 4096]).unwrap();
    // What was only looked at must be in one of the two.
    vm.fetch_dirty(&mut dirty).unwrap();
    vm.stop_dirty_log().unwrap();
    assert!(dirty.count() >= looked_at.count());
    let is_dirty = |page: usize| dirty.words[page / 64] >> (page % 64) & 1 == 1;
    assert!(is_dirty(own as usize), "the VMM's own write was missed");
    let mut now = vec![0; pages.len()];
    vm.memory().read_pages(0, &mut now).unwrap();
    for (page, (old, new)) in pages.chunks(4096).zip(now.chunks(4096)).enumerate() {
        assert!(
            old == new || is_dirty(page),
            "page {page} changed and is not in the log"
        );
    }
    let hot = 4 << 20 >> 12;
    assert!(
        (hot..4 * hot).contains(&dirty.count()),
        "{} pages for {hot} hot ones",
        dirty.count()
    );
}

#[test]
fn a_lazy_dirty_log_reports_only_armed_pages_and_every_write_to_them() {
    needs_kvm!();
    const STEP: u64 = 1 << 16;
    let vm = probe_vm_of(1, 400, "own=320M hot=320M rate=40000 pattern=uniform");
    vm.resume(FOREVER);
    await_console(vm.console(), "first line", has_seconds(1));
    vm.start_dirty_log_lazily().unwrap();
    let mut before = vec![0; vm.memory().bytes() as usize];
    for (end, armed) in [(1, STEP), (STEP + 1, vm.memory().pages())] {
        vm.arm_dirty_log(end);
        vm.memory().read_pages(0, &mut before).unwrap();
        let seen = seconds(&common::text(vm.console()), "t").len();
        await_console(vm.console(), "two more lines", has_seconds(seen + 2));
        vm.pause();
        let mut dirty = PageSet::empty(vm.memory().pages());
        vm.fetch_dirty(&mut dirty).unwrap();
        let mut now = vec![0; 4096];
        for (page, old) in (0..armed).zip(before.chunks(4096)) {
            vm.memory().read_pages(page, &mut now).unwrap();
            assert!(
                old == now || dirty.contains(page),
                "page {page} is not in the log"
            );
        }
        let last = dirty.runs().pop().unwrap().end();
        assert!(last <= armed && last > armed - STEP / 2, "{last} of {armed}");
        assert!(dirty.count() < armed, "every armed page is in the log");
        vm.resume(FOREVER);
    }
}

#[test]
fn the_final_fetch_of_a_large_guest_finds_the_vmms_writes_in_every_slot() {
    needs_kvm!();
    let vm = probe_vm_of(1, 33 << 10, "");
    vm.start_dirty_log_lazily().unwrap();
    let written = [7, (3 << 18) - 1, (3 << 18) + 1, vm.memory().pages() - 1];
    for page in written {
        vm.memory().write_pages(page, &[1; 4096]).unwrap();
    }
    let mut dirty = PageSet::empty(vm.memory().pages());
    vm.fetch_final_dirty(&mut dirty).unwrap();
    assert_eq!(dirty.next_pages(&mut 0, 100), written);
}

#[test]
fn the_final_fetch_finds_a_write_in_the_slot_after_an_untouched_one() {
    needs_kvm!();
    let vm = probe_vm_of(1, 20 << 10, "");
    vm.start_dirty_log_lazily().unwrap();
    let mut dirty = PageSet::empty(vm.memory().pages());
    vm.fetch_dirty(&mut dirty).unwrap();
    let last = vm.memory().pages() - 1;
    vm.memory().write_pages(last, &[1; 4096]).unwrap();
    vm.fetch_final_dirty(&mut dirty).unwrap();
    assert_eq!(dirty.next_pages(&mut 0, 100), [last]);
}

/// A VM that counts in the first page of its second slot, which nothing has accessed yet.
fn vm_counting_above_the_hole() -> Vm {
    /// [`COUNT_FOR_EVER`] in 64-bit code.
    const CODE: [u8; 9] = [0xff, 0x04, 0x25, 0, 0, 0x20, 0, 0xeb, 0xf7];
    /// The offset of the counter's entry in the page tables, the second of the first directory.
    const ENTRY: usize = 2 * 4096 + 8;
    const PRESENT_WRITABLE_LARGE: u64 = 0x83;
    let vm = empty_vm_of(1, (HOLE_START >> 20) + 2);
    let mut tables = boot::start::page_tables();
    tables[ENTRY..ENTRY + 8].copy_from_slice(&(HOLE_END | PRESENT_WRITABLE_LARGE).to_le_bytes());
    vm.memory()
        .write_pages(boot::PAGE_TABLES / 4096, &tables)
        .unwrap();
    let mut code = vec![0; 4096];
    code[..CODE.len()].copy_from_slice(&CODE);
    vm.memory().write_pages(CODE_PAGE, &code).unwrap();
    let entry = CODE_PAGE * 4096;
    vm.boot(&[], Entry::Linux64 { entry }).unwrap();
    vm
}

#[test]
fn a_vcpus_write_to_a_slot_that_was_skipped_is_found() {
    needs_kvm!();
    let page = HOLE_START / 4096;
    for read_log in [Vm::peek_dirty, Vm::fetch_dirty, Vm::fetch_final_dirty] {
        let vm = vm_counting_above_the_hole();
        let memory = vm.memory();
        let is_touched = || memory.touched_ranges().iter().any(|range| range.first == page);
        vm.start_dirty_log().unwrap();
        let mut dirty = PageSet::empty(memory.pages());
        vm.fetch_dirty(&mut dirty).unwrap();
        assert!(!dirty.contains(page));
        let has_cachestat = holes::is_known_hole(memory.file(), page, 1);
        assert_eq!(is_touched(), !has_cachestat);
        vm.resume(FOREVER);
        let (began, mut content) = (Instant::now(), [0_u8; 4096]);
        while content[..4] == [0; 4] {
            assert!(began.elapsed() < PATIENCE, "the guest does not count");
            std::thread::yield_now();
            // Through the file, so that only the vCPU allocates the page.
            memory.read_file(page, &mut content).unwrap();
        }
        vm.pause();
        read_log(&vm, &mut dirty).unwrap();
        assert!(dirty.contains(page) && is_touched());
        assert!(dirty.count() <= 1024, "{} pages are sent again", dirty.count());
    }
}

#[test]
fn a_slot_that_was_skipped_is_logged_like_any_other_after_its_first_write() {
    needs_kvm!();
    let (vm, page) = (vm_counting_above_the_hole(), HOLE_START / 4096);
    let counter = || {
        let mut content = [0_u8; 4096];
        vm.memory().read_file(page, &mut content).unwrap();
        content
    };
    let fetch = || {
        let mut dirty = PageSet::empty(vm.memory().pages());
        vm.fetch_dirty(&mut dirty).unwrap();
        [page, page + 1].map(|page| dirty.contains(page))
    };
    vm.start_dirty_log().unwrap();
    for round in 1..=3 {
        let (began, before) = (Instant::now(), counter());
        vm.resume(FOREVER);
        while counter() == before {
            assert!(began.elapsed() < PATIENCE, "the guest does not count");
            std::thread::yield_now();
        }
        vm.pause();
        let [has_written, has_neighbour] = fetch();
        assert!(has_written && (round == 1 || !has_neighbour), "round {round}");
        assert_eq!(fetch(), [false; 2], "round {round}");
    }
}

/// More than is protected again in one call.
#[test]
fn the_log_of_a_larger_memory_begins_anew_everywhere() {
    needs_kvm!();
    let vm = probe_vm_of(1, 700, "own=600M hot=600M rate=40000 pattern=uniform");
    vm.resume(FOREVER);
    // By the guest's own word: lines of its seconds may be due at once after a pause.
    let many_writes = || {
        let written = |text: &str| seconds(text, "written").last().copied().unwrap_or(0);
        // The next line may count pages that were written before a pause.
        let shown = written(&common::text(vm.console()));
        await_console(vm.console(), "another line", |text| written(text) > shown);
        let before = written(&common::text(vm.console()));
        await_console(vm.console(), "20,000 more pages", |text| {
            written(text) > before + 20_000
        });
    };
    many_writes();
    vm.start_dirty_log().unwrap();
    many_writes();
    vm.pause();
    let mut first = PageSet::empty(vm.memory().pages());
    vm.fetch_dirty(&mut first).unwrap();
    let mut before = vec![0; vm.memory().bytes() as usize];
    vm.memory().read_pages(0, &mut before).unwrap();
    vm.resume(FOREVER);
    many_writes();
    vm.pause();
    let mut second = PageSet::empty(vm.memory().pages());
    vm.fetch_dirty(&mut second).unwrap();
    let (mut now, mut unchanged) = (vec![0; 4096], 0);
    for (page, old) in before.chunks(4096).enumerate() {
        vm.memory().read_pages(page as u64, &mut now).unwrap();
        let is_in = |set: &PageSet| set.words[page / 64] >> (page % 64) & 1 == 1;
        assert!(
            old == now || is_in(&second),
            "page {page} changed and is not in the log"
        );
        unchanged += u64::from(old == now && is_in(&first) && is_in(&second));
    }
    let counts = (first.count(), second.count());
    assert!(counts.0 > 1_000 && counts.1 > 1_000, "{counts:?}");
    // The guest's own tables may be written with what they held.
    assert!(
        unchanged < 100,
        "{unchanged} pages of the first look are still in the log"
    );
}

#[test]
fn a_saved_guest_goes_on_in_another_vm_with_its_clock_and_its_console() {
    needs_kvm!();
    for vcpus in [1, 2] {
        let source = probe_vm(vcpus, &format!("own=16M cpus={vcpus}"));
        source.resume(FOREVER);
        await_console(source.console(), "second line", has_seconds(2));
        source.pause();
        let bytes = save::encode(&source.save().unwrap());
        let target = empty_vm(vcpus);
        copy_memory(&source, &target);
        target.restore_encoded(&bytes, Away::Stored).unwrap();
        assert_eq!(target.console().next(), source.console().next());
        let before = seconds(&common::text(target.console()), "t").len();
        target.resume(FOREVER);
        let text = await_console(
            target.console(),
            "line after the restore",
            has_seconds(before + 2),
        );
        assert_intact(&text);
        let t = seconds(&text, "t");
        assert!(t.windows(2).all(|pair| pair[0] < pair[1]), "{text}");
    }
}

#[test]
fn a_guest_that_moved_on_can_be_saved_again_from_there() {
    needs_kvm!();
    let mut vm = probe_vm(1, "own=16M");
    for round in 1..=3 {
        vm.resume(FOREVER);
        await_console(vm.console(), "next line", has_seconds(round));
        vm.pause();
        let next = empty_vm(1);
        copy_memory(&vm, &next);
        next.restore(&vm.save().unwrap(), Away::Stored).unwrap();
        vm = next;
    }
    vm.resume(FOREVER);
    assert_intact(&await_console(vm.console(), "last line", has_seconds(4)));
}

#[test]
fn a_guest_that_sees_all_optional_features_of_its_host_runs_and_takes_them_along() {
    needs_kvm!();
    let host = HostCpu::query(&caps::kvm().unwrap()).unwrap();
    let mut features = Vec::new();
    for (option, names) in [
        ("--cpu-features", host.optional_features()),
        ("--cpu-extensions", features::extensions(&host.cpuid)),
    ] {
        let answer = Command::new(env!("CARGO_BIN_EXE_drover-vmm"))
            .arg(option)
            .output();
        let answer = String::from_utf8(answer.unwrap().stdout).unwrap();
        assert_eq!(answer.trim_end(), format!("ok {}", names.join(" ")).trim_end());
        features.extend(names.into_iter().map(str::to_owned));
    }
    let source = empty_vm(1);
    let kernel = std::fs::read(common::probe()).unwrap();
    let entry = boot::load_bytes(source.memory(), &kernel, None, "own=16M", 1).unwrap();
    source.boot(&features, entry).unwrap();
    source.resume(FOREVER);
    await_console(source.console(), "first line", has_seconds(1));
    source.pause();
    let saved = source.save().unwrap();
    for names in [features::optional, features::extensions] {
        assert_eq!(names(&saved.vcpus[0].cpuid), names(&host.cpuid));
    }
    let target = empty_vm(1);
    copy_memory(&source, &target);
    target.restore(&saved, Away::Stored).unwrap();
    let registers = |saved: &save::Saved| {
        let mut msrs = saved.vcpus[0].msrs.clone();
        msrs.retain(|msr| msr.index == ARCH_CAPABILITIES);
        msrs.iter().map(|msr| msr.data).collect::<Vec<_>>()
    };
    assert_eq!(registers(&target.save().unwrap()), registers(&saved));
    target.resume(FOREVER);
    assert_intact(&await_console(target.console(), "later lines", has_seconds(3)));
}

/// What the program reports to its agent.
fn reported_cpu() -> KvmCpu {
    let answer = Command::new(env!("CARGO_BIN_EXE_drover-vmm"))
        .arg("--kvm-cpu")
        .output();
    let answer = String::from_utf8(answer.unwrap().stdout).unwrap();
    KvmCpu::from_line(answer.trim_end()).unwrap()
}

/// A paused probe that has booted with this optional feature.
fn booted_with(feature: &str) -> Vm {
    let vm = empty_vm(1);
    let kernel = std::fs::read(common::probe()).unwrap();
    let entry = boot::load_bytes(vm.memory(), &kernel, None, "own=16M", 1).unwrap();
    vm.boot(&[feature.to_owned()], entry).unwrap();
    vm.resume(FOREVER);
    await_console(vm.console(), "boot", |text| text.contains("probe up"));
    vm.pause();
    vm
}

#[test]
fn a_guest_with_a_variable_tsc_continues_at_another_rate() {
    needs_kvm!();
    let source = booted_with(VARIABLE_TSC);
    let mut saved = source.save().unwrap();
    let host = reported_cpu();
    assert_eq!(saved.vcpus[0].tsc_khz, host.tsc_khz);
    let other_khz = host.tsc_khz / 10 * 9;
    saved.vcpus[0].tsc_khz = other_khz;
    let target = empty_vm(1);
    copy_memory(&source, &target);
    target.restore(&saved, Away::Stored).unwrap();
    let there = target.save().unwrap();
    assert_eq!(there.vcpus[0].cpuid, saved.vcpus[0].cpuid);
    assert_eq!(
        there.vcpus[0].tsc_khz,
        if host.tsc_scaling { other_khz } else { host.tsc_khz }
    );
    target.resume(FOREVER);
    assert_intact(&await_console(target.console(), "first line", has_seconds(1)));
}

#[test]
fn a_guest_boots_with_the_requested_tsc_rate_if_its_host_can_scale() {
    needs_kvm!();
    let host = reported_cpu();
    let other_khz = host.tsc_khz / 10 * 9;
    let source = booted_with(&format!("{TSC_KHZ}{other_khz}"));
    let mut saved = source.save().unwrap();
    assert_eq!(
        saved.vcpus[0].tsc_khz,
        if host.tsc_scaling { other_khz } else { host.tsc_khz }
    );

    // The guest's page was read correctly if its time lies between two of KVM's, up to rounding.
    const ROUNDING_NS: u64 = 1_000_000;
    let guest_ns = kvmclock::guest_time_ns(&saved.vcpus[0], source.memory()).unwrap();
    let (before, after) = (saved.clock.kvmclock_ns, source.save().unwrap().clock.kvmclock_ns);
    assert!(
        before <= guest_ns + ROUNDING_NS && guest_ns <= after + ROUNDING_NS,
        "{before}, {guest_ns}, {after}"
    );

    saved.vcpus[0].tsc_khz = other_khz;
    let target = empty_vm(1);
    copy_memory(&source, &target);
    assert_eq!(target.restore(&saved, Away::Stored).is_ok(), host.tsc_scaling);
}

#[test]
fn a_requested_tsc_rate_close_to_the_hosts_is_the_one_that_is_saved() {
    needs_kvm!();
    let host = reported_cpu();
    let close_khz = host.tsc_khz + 100;
    let saved = booted_with(&format!("{TSC_KHZ}{close_khz}")).save().unwrap();
    assert_eq!(
        saved.vcpus[0].tsc_khz,
        if host.tsc_scaling { close_khz } else { host.tsc_khz }
    );
}

#[test]
fn what_is_typed_reaches_the_guest_before_and_after_a_move() {
    needs_kvm!();
    let source = probe_vm(1, "own=16M");
    source.resume(FOREVER);
    await_console(source.console(), "first line", has_seconds(1));
    assert_eq!(source.write_input(b"ping one\n"), 9);
    await_console(source.console(), "pong", |text| text.contains("probe pong one"));
    source.pause();
    assert_eq!(source.write_input(b"ping two\n"), 9);
    let target = empty_vm(1);
    copy_memory(&source, &target);
    target.restore(&source.save().unwrap(), Away::Stored).unwrap();
    target.resume(FOREVER);
    await_console(target.console(), "pong", |text| text.contains("probe pong two"));
}

#[test]
fn a_guests_time_does_not_jump_by_what_two_hosts_clocks_differ() {
    needs_kvm!();
    const DIFFER_NS: u64 = 3000 * NS_PER_S;
    let source = probe_vm(1, "own=16M");
    source.resume(FOREVER);
    await_console(source.console(), "second line", has_seconds(2));
    source.pause();
    let since = Instant::now();
    let before = *seconds(&common::text(source.console()), "t").last().unwrap();
    for ahead in [true, false] {
        let mut saved = source.save().unwrap();
        let clock = &mut saved.clock.realtime_ns;
        *clock = if ahead {
            *clock + DIFFER_NS
        } else {
            *clock - DIFFER_NS
        };
        let between = Away::Since {
            after: since,
            before: Instant::now(),
        };
        let target = empty_vm(1);
        copy_memory(&source, &target);
        target.restore(&saved, between).unwrap();
        target.resume(FOREVER);
        let text = await_console(target.console(), "lines after the move", has_seconds(4));
        let after = *seconds(&text, "t").last().unwrap();
        assert!(after > before && after - before < 1000, "{text}");
    }
}

#[test]
fn a_restored_guests_time_advances_by_the_snapshots_age_unless_the_hosts_clock_is_behind() {
    needs_kvm!();
    const AGE_S: u64 = 3000;
    let source = probe_vm(1, "own=16M");
    source.resume(FOREVER);
    await_console(source.console(), "first line", has_seconds(1));
    source.pause();
    let lines = seconds(&common::text(source.console()), "t");
    let saved_at = source.save().unwrap().clock.realtime_ns;
    for (realtime_ns, advance_s) in [
        (saved_at - AGE_S * NS_PER_S, AGE_S),
        (saved_at + AGE_S * NS_PER_S, 0),
    ] {
        let mut saved = source.save().unwrap();
        saved.clock.realtime_ns = realtime_ns;
        let target = empty_vm(1);
        copy_memory(&source, &target);
        target.restore(&saved, Away::Stored).unwrap();
        target.resume(FOREVER);
        let text = await_console(
            target.console(),
            "lines after the restore",
            has_seconds(lines.len() + 2),
        );
        target.pause();
        // Not by the probe's lines: it reads the TSC, which is the host's own without hardware virtualization.
        let advanced = (target.save().unwrap().clock.kvmclock_ns - saved.clock.kvmclock_ns) / NS_PER_S;
        assert!((advance_s..advance_s + 1000).contains(&advanced), "{advanced} s");
        assert_intact(&text);
    }
}

#[test]
fn a_state_of_another_shape_is_refused() {
    needs_kvm!();
    let source = probe_vm(1, "own=16M");
    let mut saved = source.save().unwrap();
    let fault = empty_vm(2).restore(&saved, Away::Stored).unwrap_err();
    assert_eq!(fault.code, Code::BadState);
    saved.vcpus[0].msrs.push(save::msr_entry(0xdead_beef, 1));
    let fault = empty_vm(1).restore(&saved, Away::Stored).unwrap_err();
    assert_eq!(fault.code, Code::BadState);
    assert!(fault.message.contains("0xdeadbeef"), "{}", fault.message);
}
