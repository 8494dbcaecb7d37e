//! `ctl trash`, and the options that concern it.

use crate::fake::Fake;

fn with_trashed_volume() -> Fake {
    let fake = Fake::start();
    fake.state().feature_level = 5;
    fake.run("volume create data --size 8M");
    let deleted = fake.run("volume delete data");
    assert_eq!(
        deleted.stdout,
        "data deleted; `ctl trash restore data@1` undoes this\n"
    );
    fake
}

#[test]
fn deleted_volume_is_listed_and_restored_under_a_new_name() {
    let fake = with_trashed_volume();
    assert_eq!(fake.run("trash list -q").stdout, "data@1\n");
    assert_eq!(
        fake.run("trash restore data@1 --as old").stdout,
        "volume old restored\n"
    );
    assert_eq!(fake.run("trash restore data@1").code, Some(3));
}

#[test]
fn purge_skips_the_trash_and_emptying_names_the_entries() {
    let fake = with_trashed_volume();
    fake.run("volume create scratch --size 8M");
    assert!(fake.run("volume delete scratch --purge -o json").json()["trash_entry"].is_null());
    assert_eq!(fake.run("trash empty").stdout, "data@1 deleted from the trash\n");
}
