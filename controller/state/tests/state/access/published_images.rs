//! Tests that teams choose only published kernels, initrds and CDs. ada is an operator of team=web.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{HostSpec, Image, VmSpec, VmState};
use drover_state::State;
use drover_state::access::{Permissions, list_images, list_publications};
use drover_state::levels::PUBLISHED_IMAGES;

use crate::access::handovers::{create_operator, operator};
use crate::access::publications::{publish, withdraw};
use crate::backups::restores::{saved_spec, spec};
use crate::backups::support::{add_store, backed_up, end_job, halt, restore_as};
use crate::common::*;
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::{by_ada, create_team_token};
use crate::recovery::restore::{formed, formed_at_level, pieces};

const CD_HIDDEN: &str = "import-secrets.iso";

fn host(name: &str) -> HostSpec {
    let mut host = able_host(name);
    host.supports_firmware = true;
    host.firmware = vec!["bios".into()];
    for (name, kind) in [("linux", "elf-pvh"), ("cd.iso", "iso"), (CD_HIDDEN, "iso")] {
        host.images.push(message!(Image, name: name, kind: kind));
    }
    for image in host.images.iter_mut().filter(|image| image.blake3.is_empty()) {
        image.blake3 = format!("digest of {}", image.name);
    }
    host.images.sort_by(|one, other| one.name.cmp(&other.name));
    host
}

/// The stopped VM `web` boots the kernel `probe`. Nothing is published.
fn cluster_at(level: u32) -> (Cluster, String) {
    let mut c = formed_at_level("prod", 1_000, level);
    for name in ["host1", "host2"] {
        c.ok(Kind::RegisterHost(host(name)));
    }
    let token = create_team_token(&mut c);
    c.ok(new_vm("web", "team=web", |_| ()));
    (c, token)
}

fn new_vm(name: &str, team: &str, change: impl FnOnce(&mut VmSpec)) -> Kind {
    let mut spec = VmSpec {
        labels: vec![team.into()],
        ..vm_spec(name)
    };
    change(&mut spec);
    Kind::CreateVm(message!(CreateVm, spec: spec))
}

fn insert(cd: &str) -> Kind {
    update("web", |change| change.cdrom = Some(cd.into()))
}

/// Each image with the requests that choose it.
fn choices() -> [(&'static str, [Kind; 2]); 3] {
    let new = |change: fn(&mut VmSpec)| new_vm("shop", "team=web", change);
    let kernel = update("web", |change| change.kernel = Some("linux".into()));
    let initrd = update("web", |change| change.initrd = Some("initramfs".into()));
    [
        ("linux", [new(|spec| spec.kernel = "linux".into()), kernel]),
        (
            "initramfs",
            [new(|spec| spec.initrd = "initramfs".into()), initrd],
        ),
        (
            "cd.iso",
            [new(|spec| spec.cdrom = "cd.iso".into()), insert("cd.iso")],
        ),
    ]
}

fn refusal(c: &Cluster, token: &str, request: &Kind) -> Option<Code> {
    let result = by_ada(&mut c.clone(), token, request.clone());
    result.err().map(|fault| fault.code)
}

fn images_of_web(state: &State) -> Vec<String> {
    let files = list_images(state, &Permissions::new(&operator("team=web"), &[]));
    let images: Vec<Image> = files.into_iter().filter_map(|file| file.image).collect();
    images.into_iter().map(|image| image.name).collect()
}

fn publications(state: &State) -> Vec<String> {
    let all = list_publications(state, &Permissions::of_certificate()).publications;
    all.iter()
        .map(|one| format!("{} {}", one.subject, one.teams.join(" ")))
        .collect()
}

#[test]
fn a_team_chooses_a_kernel_initrd_or_cd_only_while_it_is_published() {
    let (mut c, token) = cluster_at(PUBLISHED_IMAGES);
    c.ok(publish("image/probe", &[]));
    for (image, requests) in choices() {
        let subject = format!("image/{image}");
        for (change, is_published) in [
            (publish(&subject, &["team=db"]), false),
            (publish(&subject, &["team=web"]), true),
            (withdraw(&subject, "team=web"), false),
        ] {
            c.ok(change);
            for request in &requests {
                let expected = (!is_published).then_some(Code::Denied);
                assert_eq!(refusal(&c, &token, request), expected, "{request:?}");
            }
            assert_eq!(images_of_web(&c.state).contains(&image.into()), is_published);
        }
    }
}

#[test]
fn team_images_opens_every_kind_of_image_except_imports() {
    let (mut c, token) = cluster_at(PUBLISHED_IMAGES);
    c.ok(Kind::UpdateSettings(
        message!(UpdateSettingsRequest, team_images: true),
    ));
    for request in choices().iter().flat_map(|(_, requests)| requests) {
        assert_eq!(refusal(&c, &token, request), None, "{request:?}");
    }
    assert_eq!(refusal(&c, &token, &insert(CD_HIDDEN)), Some(Code::ImageNotFound));
}

#[test]
fn a_vm_starts_and_changes_without_a_publication_of_its_images() {
    let (mut c, token) = cluster_at(PUBLISHED_IMAGES);
    c.ok(insert("cd.iso"));
    let same_images = update("web", |change| {
        (change.kernel, change.cdrom) = (Some("probe".into()), Some("cd.iso".into()));
    });
    for request in [same_images, start("web")] {
        by_ada(&mut c, &token, request).unwrap();
    }
    c.run("web", "host1");
    assert_eq!(c.vm("web").state(), VmState::Running);
    by_ada(&mut c, &token, insert("")).unwrap();
    assert_eq!(refusal(&c, &token, &insert("cd.iso")), Some(Code::Denied));
}

#[test]
fn an_upgrade_or_a_restore_publishes_images_to_the_teams_that_use_them() {
    let (mut c, token) = cluster_at(PUBLISHED_IMAGES - 1);
    for request in choices().iter().flat_map(|(_, requests)| requests) {
        assert_eq!(refusal(&c, &token, request), None, "{request:?}");
    }
    assert_eq!(c.refused(publish("image/probe", &[])), Code::ImageUnusable);
    c.ok(create_operator("dora", "team=db"));
    c.ok(insert("cd.iso"));
    c.ok(new_vm("db", "team=db", |spec| spec.initrd = "initramfs".into()));
    c.ok(new_vm("dns", "rack=a", |spec| spec.kernel = "linux".into()));

    let mut restored = formed("prod", c.now_ms);
    for piece in pieces(&c.state) {
        restored.ok(piece);
    }
    c.ok(Kind::RaiseFeatureLevel(
        message!(RaiseFeatureLevel, level: PUBLISHED_IMAGES),
    ));
    let expected = [
        "image/cd.iso team=web",
        "image/initramfs team=db",
        "image/probe team=db team=web",
    ];
    assert_eq!(publications(&c.state), expected);
    assert_eq!(publications(&restored.state), expected);
    assert_eq!(images_of_web(&c.state), ["cd.iso", "probe"]);
    let with_cd = new_vm("shop", "team=web", |spec| spec.cdrom = "cd.iso".into());
    assert_eq!(refusal(&c, &token, &with_cd), None);
}

#[test]
fn a_teams_restore_of_a_backup_chooses_no_unpublished_image() {
    let (mut c, token) = cluster_at(PUBLISHED_IMAGES);
    c.ok(add_store(|_, _| ()));
    c.ok(create_volume("data", "", 1 << 20));
    c.ok(attach_disk("web", "data"));
    c.ok(insert("cd.iso"));
    c.ok(start("web"));
    c.run("web", "host1");
    let source = backed_up(&mut c, "web");
    halt(&mut c, "web");

    // The backup has the kernel's content, but not that of this initrd.
    let mut with_initrd = source.clone();
    saved_spec(&mut with_initrd).initrd = "initramfs".into();
    assert_eq!(
        refusal(&c, &token, &restore_as(&with_initrd, "copy")),
        Some(Code::Denied)
    );

    for (name, cd) in [("without", ""), ("with", "cd.iso")] {
        by_ada(&mut c, &token, restore_as(&source, name)).unwrap();
        end_job(&mut c, None);
        assert_eq!((&*spec(&c, name).kernel, &*spec(&c, name).cdrom), ("probe", cd));
        c.ok(publish("image/cd.iso", &[]));
    }
}
