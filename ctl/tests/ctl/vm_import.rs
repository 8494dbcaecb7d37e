//! `ctl vm import` when answers get lost. Tests with a real cluster cover the rest.

use drover_proto::v1;

use crate::cluster::host;
use crate::fake::{Ended, Fake};
use crate::operation::operation;

/// Imports a VM whose disk has these attributes, while `call` gets no answer.
fn import(call: &'static str, disk: &str, states: Vec<v1::OperationRecord>) -> (Fake, Ended) {
    let fake = Fake::start();
    let mut host1 = host("host1");
    let spec = host1.spec.as_mut().unwrap();
    (spec.pools, spec.firmware) = (vec!["default".into()], vec!["bios".into()]);
    fake.state().hosts = vec![host1];
    fake.state().feature_level = 2;
    fake.state().operation = states;
    fake.state().unanswered_call = Some(call);
    let descriptor = format!(
        r#"<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1">
  <References><File id="f" href="db.raw"/></References>
  <DiskSection><Disk diskId="d" capacity="2097152" {disk}/></DiskSection>
  <VirtualSystem id="db"><VirtualHardwareSection>
    <Item><HostResource>/disk/d</HostResource><ResourceType>17</ResourceType></Item>
  </VirtualHardwareSection></VirtualSystem>
</Envelope>"#
    );
    let file = fake.dir.path().join("db.ovf");
    std::fs::write(&file, descriptor).unwrap();
    std::fs::write(fake.dir.path().join("db.raw"), "data").unwrap();
    let ended = fake.run(&format!("vm import {} --memory 64", file.display()));
    (fake, ended)
}

/// Imports into a cluster below feature level 3. Returns the controller and the error.
fn import_without_answer(call: &'static str, disk: &str) -> (Fake, String) {
    let (fake, ended) = import(call, disk, vec![]);
    assert_eq!(ended.code, Some(5), "{ended:?}");
    (fake, ended.stderr)
}

#[test]
fn an_image_that_may_exist_is_named() {
    let (_, error) = import_without_answer("import_image_ended", r#"fileRef="f""#);
    assert!(
        error.contains("has left with `ctl image delete import-"),
        "{error}"
    );
}

#[test]
fn a_volume_that_may_exist_is_named() {
    let (_, error) = import_without_answer("create_volume", "");
    assert!(error.contains("`ctl volume delete db-disk1`"), "{error}");
}

#[test]
fn a_vm_that_may_exist_keeps_its_volumes() {
    let (fake, error) = import_without_answer("create_vm", "");
    let advice = "VM db may exist, see `ctl vm list`; only if it does not, remove what the import has left with `ctl volume delete db-disk1`";
    assert!(error.contains(advice), "{error}");
    assert_eq!(fake.calls("delete_volume"), 0);
}

#[test]
fn a_failed_import_ends_its_operation_and_waits_for_the_cleanup() {
    let (fake, ended) = import("create_volume", "", vec![operation(v1::OperationState::Running)]);
    assert!(
        ended.code == Some(5) && !ended.stderr.contains("delete"),
        "{ended:?}"
    );
    let calls = ["end_operation", "watch_operation", "delete_volume"].map(|call| fake.calls(call));
    assert_eq!(calls, [1, 2, 0]);
    assert_eq!(fake.state().created_within[0], "o7");
}

#[test]
fn the_operation_tells_that_a_vm_was_created_without_an_answer() {
    let (_, ended) = import("create_vm", "", vec![operation(v1::OperationState::Running)]);
    assert!(
        ended.code == Some(0) && ended.stdout.contains("db is stopped"),
        "{ended:?}"
    );
}
