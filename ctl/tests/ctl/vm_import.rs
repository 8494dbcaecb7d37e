//! `ctl vm import` when answers get lost. Tests with a real cluster cover the rest.

use crate::cluster::host;
use crate::fake::Fake;

/// Imports a VM whose disk has these attributes, while `call` gets no answer. Returns the controller and the error.
fn import_without_answer(call: &'static str, disk: &str) -> (Fake, String) {
    let fake = Fake::start();
    let mut host1 = host("host1");
    let spec = host1.spec.as_mut().unwrap();
    (spec.pools, spec.firmware) = (vec!["default".into()], vec!["bios".into()]);
    fake.state().hosts = vec![host1];
    fake.state().feature_level = 2;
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
    assert_eq!(ended.code, Some(5), "{ended:?}");
    (fake, ended.stderr)
}

#[test]
fn an_image_that_may_exist_is_named() {
    let (_, error) = import_without_answer("import_image_ended", r#"fileRef="f""#);
    assert!(
        error.contains("shows it, run `ctl image delete import-"),
        "{error}"
    );
}

#[test]
fn a_volume_that_may_exist_is_named() {
    let (_, error) = import_without_answer("create_volume", "");
    assert!(error.contains("volume db-disk1 may be left"), "{error}");
}

#[test]
fn a_vm_that_may_exist_keeps_its_volumes() {
    let (fake, error) = import_without_answer("create_vm", "");
    let advice = "VM db may exist, see `ctl vm list`; only if it does not, run `ctl volume delete db-disk1`";
    assert!(error.contains(advice), "{error}");
    assert_eq!(fake.calls("delete_volume"), 0);
}
