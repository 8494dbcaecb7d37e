//! Tests a team's access to the volumes that it creates and to disk images.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, CreateVolume, DeleteVolume, Image, RecordImage, Role, RoleBinding, UpdateSettingsRequest, Volume,
};
use drover_state::access::{Permissions, list_images};
use drover_state::limits::TEAM_VOLUMES_MAX;
use drover_state::{apply, download_name, into_result};

use crate::common::{create_volume, delete_volume, host_spec};
use crate::operations::steps::{begin_operation, by_ada, cancel, with_team};

fn create_from(image: &str) -> Kind {
    let volume = Volume {
        name: "root".into(),
        image: image.into(),
        ..Volume::default()
    };
    Kind::CreateVolume(CreateVolume { volume: Some(volume) })
}

fn team_images(is_open: bool) -> Kind {
    Kind::UpdateSettings(UpdateSettingsRequest {
        team_images: Some(is_open),
        ..UpdateSettingsRequest::default()
    })
}

#[test]
fn teams_cannot_use_disk_images_unless_an_administrator_allows_it() {
    let (mut c, token) = with_team();
    let role = RoleBinding {
        role: Role::Viewer.into(),
        vms: "team=web".into(),
    };
    let team = Permissions::new(&[role], &[]);
    for (change, is_open) in [(None, false), (Some(true), true), (Some(false), false)] {
        if let Some(change) = change {
            assert!(by_ada(&mut c, &token, team_images(change)).is_err());
            c.ok(team_images(change));
        }
        let mut listed = list_images(&c.state, &team).into_iter();
        assert_eq!(listed.any(|file| file.image.unwrap().name == "debian"), is_open);
        let refusal = by_ada(&mut c.clone(), &token, create_from("debian")).err();
        let names_remedy = refusal.map(|fault| fault.message.contains("--team-images on"));
        assert_eq!(names_remedy, (!is_open).then_some(true));
    }
}

#[test]
fn team_cannot_see_or_copy_images_imported_for_a_single_vm() {
    let (mut c, token) = with_team();
    c.ok(team_images(true));
    let record = Command {
        operation: c.ok(begin_operation("vm-import")).operation,
        now_ms: c.now_ms,
        caller: "user/test".into(),
        kind: Some(Kind::RecordImage(RecordImage {
            name: "upload.raw".into(),
        })),
        ..Command::default()
    };
    into_result(apply(&mut c.state, &record).0).unwrap();
    let download = download_name("1");
    let private = [
        "db-cd-0123456789ab.iso",
        download.as_str(),
        "import-0123456789ab-1.raw",
        "upload.raw",
    ];
    let mut host = host_spec("host4");
    host.images.extend(private.map(|name| Image {
        name: name.into(),
        kind: "disk".into(),
        disk_bytes: 1 << 20,
        ..Image::default()
    }));
    host.images.sort_by(|one, other| one.name.cmp(&other.name));
    c.ok(Kind::RegisterHost(host));

    let sees = |vms: &str, name: &str| {
        let role = RoleBinding {
            role: Role::Viewer.into(),
            vms: vms.into(),
        };
        let listed = list_images(&c.state, &Permissions::new(&[role], &[]));
        listed
            .iter()
            .any(|file| file.image.as_ref().unwrap().name == name)
    };
    assert!(sees("team=web", "debian"));
    for name in private {
        assert!(sees("", name) && !sees("team=web", name), "{name}");
    }
    let unknown = by_ada(&mut c, &token, create_from("missing")).unwrap_err();
    for name in private {
        let fault = by_ada(&mut c, &token, create_from(name)).unwrap_err();
        assert_eq!(fault.code, Code::ImageNotFound);
        assert_eq!(fault.message, unknown.message.replace("missing", name));
    }
}

#[test]
fn a_team_cancels_only_the_imports_of_its_own_volumes() {
    let (mut c, token) = with_team();
    c.ok(team_images(true));
    let mut other = c.clone();
    let id = other.ok(create_from("debian")).operation;
    let fault = by_ada(&mut other, &token, cancel(&id)).unwrap_err();
    assert_eq!(fault.code, Code::OperationNotFound);

    let id = by_ada(&mut c, &token, create_from("debian")).unwrap().operation;
    assert_eq!(c.state.volume("root").unwrap().kept_for, ["team=web"]);
    by_ada(&mut c, &token, cancel(&id)).unwrap();
    assert!(c.state.volume("root").is_none());
}

#[test]
fn only_a_cluster_operator_can_exceed_the_team_volume_limit() {
    let (mut c, token) = with_team();
    let for_team = |number: usize| {
        let volume = Some(Volume {
            name: format!("v{number}"),
            size_bytes: 1 << 20,
            kept_for: vec!["team=web".into()],
            ..Volume::default()
        });
        Kind::CreateVolume(CreateVolume { volume })
    };
    let written = c.vm("vm1").spec.as_ref().unwrap().disks.len();
    for number in written + 1..TEAM_VOLUMES_MAX {
        c.ok(for_team(number));
    }
    by_ada(&mut c, &token, create_volume("last", "", 1 << 20)).unwrap();
    let fault = by_ada(&mut c, &token, create_volume("more", "", 1 << 20)).unwrap_err();
    assert_eq!(fault.code, Code::QuotaExceeded);
    c.ok(for_team(0));
}

#[test]
fn a_team_deletes_only_its_own_volumes_and_only_with_their_data() {
    let (mut c, token) = with_team();
    c.ok(create_volume("theirs", "", 1 << 20));
    let fault = by_ada(&mut c, &token, delete_volume("theirs")).unwrap_err();
    assert_eq!(fault.code, Code::VolumeNotFound);

    by_ada(&mut c, &token, create_volume("own", "", 1 << 20)).unwrap();
    let keeping_data = Kind::DeleteVolume(DeleteVolume {
        name: "own".into(),
        remove_content: false,
        purge: false,
    });
    let fault = by_ada(&mut c, &token, keeping_data).unwrap_err();
    assert_eq!(fault.code, Code::Denied);
    by_ada(&mut c, &token, delete_volume("own")).unwrap();
}
