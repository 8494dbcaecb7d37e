//! Tests a VM's note: its checks, that hosts never get it, and what copies do with it.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVm, VmSpec, VmState};
use drover_state::desired;
use drover_state::levels::{VM_NOTES, level_of};
use drover_state::limits::NOTE_BYTES_MAX;

use crate::backups::support::{add_store, backed_up, halt, restore_as};
use crate::common::*;
use crate::operations::conflict_samples::cluster_at;
use crate::operations::steps::settle;

const NOTE: &str = "Owner: Zoë\n\t<b>ask first</b>";

fn set_note(note: &str) -> Kind {
    update("vm1", |asked| asked.note = Some(note.to_owned()))
}

fn note_of<'a>(c: &'a Cluster, vm: &str) -> &'a str {
    &c.vm(vm).spec.as_ref().unwrap().note
}

#[test]
fn the_note_of_a_running_vm_changes_without_its_host_noticing() {
    let mut c = cluster_at(VM_NOTES, |spec| spec.note = "first".into());
    assert_eq!(note_of(&c, "vm1"), "first");
    let before = desired(&c.state, "host1").vms;
    assert_eq!(before[0].spec.as_ref().unwrap().note, "");
    for note in [NOTE, ""] {
        assert_eq!(level_of(&set_note(note)), VM_NOTES);
        c.ok(set_note(note));
        c.ok(update("vm1", |_| ()));
        assert_eq!(note_of(&c, "vm1"), note);
        assert_eq!(c.vm("vm1").state(), VmState::Running);
        assert_eq!(desired(&c.state, "host1").vms, before);
    }
}

#[test]
fn long_notes_and_control_characters_are_refused() {
    let mut c = cluster_at(VM_NOTES, |_| ());
    let longest = "x".repeat(NOTE_BYTES_MAX);
    c.ok(set_note(&longest));
    let too_long = "é".repeat(NOTE_BYTES_MAX / 2 + 1);
    for (note, words) in [
        (too_long.as_str(), "2050 bytes"),
        ("\u{1b}[2J", "'\\u{1b}'"),
        ("a\rb", "'\\r'"),
        ("\u{9b}2J", "'\\u{9b}'"),
    ] {
        let spec = Some(VmSpec {
            note: note.into(),
            ..vm_spec("vm2")
        });
        let create = Kind::CreateVm(CreateVm { spec, start: false });
        for (kind, field) in [(set_note(note), "note"), (create, "spec.note")] {
            let fault = c.fault(kind);
            assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
            assert!(fault.to_string().contains(words), "{fault}");
        }
    }
    assert_eq!(note_of(&c, "vm1"), longest);
}

#[test]
fn restores_keep_the_current_note_and_copies_have_none() {
    let mut c = cluster_at(VM_NOTES, |spec| spec.note = "old".into());
    c.ok(add_store(|_, _| ()));
    let snapshot = c.ok(take("vm1", "memory")).snapshot.unwrap();
    assert_eq!(snapshot.spec.unwrap().note, "");
    settle(&mut c);
    let source = backed_up(&mut c, "vm1");
    assert_eq!(source.vm.clone().unwrap().spec.unwrap().note, "");
    halt(&mut c, "vm1");
    c.ok(set_note(NOTE));
    for (kind, vm, note) in [
        (restore("vm1", "memory", ""), "vm1", NOTE),
        (restore_as(&source, ""), "vm1", NOTE),
        (clone_anew("vm1", "memory", "vm2"), "vm2", ""),
        (restore_as(&source, "vm2"), "vm2", ""),
    ] {
        let mut c = c.clone();
        c.ok(kind);
        settle(&mut c);
        assert_eq!(note_of(&c, vm), note);
    }
}
