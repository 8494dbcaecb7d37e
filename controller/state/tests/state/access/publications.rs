//! Tests templates, images and networks that are published to teams. ada is an operator of team=web.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    CopyOptions, CreateVm, CreateVolume, Image, PlacementRuleKind, PublishRequest, SideEffectKind, VmSpec,
    VmState, WithdrawPublicationRequest,
};
use drover_state::State;
use drover_state::access::{Permissions, list_images, list_publications};

use crate::access::handovers::{create_operator, operator, subjects};
use crate::access::quotas::{quota, used};
use crate::backups::restores::spec;
use crate::backups::support::{failure_of, operation};
use crate::common::*;
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::{by_ada, cancel, clone_vm, settle, with_team};
use crate::recovery::restore::{formed, formed_at_level, pieces};

/// No `teams`: all teams.
pub fn publish(subject: &str, teams: &[&str]) -> Kind {
    Kind::Publish(PublishRequest {
        request_id: String::new(),
        subject: subject.into(),
        teams: teams.iter().map(|team| (*team).to_owned()).collect(),
        all_teams: teams.is_empty(),
    })
}

pub fn withdraw(subject: &str, team: &str) -> Kind {
    Kind::WithdrawPublication(WithdrawPublicationRequest {
        request_id: String::new(),
        subject: subject.into(),
        team: team.into(),
    })
}

fn host_with_image(name: &str, digest: &str) -> Kind {
    let mut host = able_host(name);
    let image = host.images.iter_mut().find(|image| image.name == "debian");
    image.unwrap().blake3 = digest.into();
    host.images.sort_by(|one, other| one.name.cmp(&other.name));
    Kind::RegisterHost(host)
}

fn create_template() -> Kind {
    let nic = |network: &str| message!(VmNic, network: network);
    let spec = VmSpec {
        disks: vec![message!(VmDisk, volume: "spare")],
        nics: vec![nic("office"), nic("backstage")],
        labels: vec!["os=debian".into(), "team=ops".into()],
        rules: vec![message!(PlacementRule, kind: PlacementRuleKind::AntiAffinity, name: "spread")],
        cloud_init: Some(message!(CloudInit, user_data: b"#!/bin/sh\necho hunter2".to_vec())),
        ..vm_spec("base")
    };
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: false,
    })
}

/// The stopped VM `base` belongs to team=ops, and has NICs in `office` and `backstage`. Nothing is published.
fn cluster() -> (Cluster, String) {
    let (mut c, token) = with_team();
    for host in ["host1", "host2", "host3"] {
        c.ok(host_with_image(host, "first"));
    }
    c.ok(create_operator("olga", "team=ops"));
    c.ok(create_network("office", 5, "10.1.0.0/24"));
    c.ok(create_network("backstage", 6, "10.2.0.0/24"));
    c.ok(create_template());
    (c, token)
}

fn listed(state: &State, team: &str) -> Vec<String> {
    let publications = list_publications(state, &Permissions::new(&operator(team), &[])).publications;
    publications.into_iter().map(|one| one.subject).collect()
}

fn from_image() -> Kind {
    let volume = message!(Volume, name: "root", image: "debian");
    Kind::CreateVolume(CreateVolume { volume: Some(volume) })
}

fn in_office() -> Kind {
    let spec = VmSpec {
        nics: vec![message!(VmNic, network: "office")],
        labels: vec!["team=web".into()],
        ..vm_spec("shop")
    };
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: false,
    })
}

#[test]
fn a_team_uses_an_object_exactly_while_it_is_published_to_it() {
    let (mut c, token) = cluster();
    c.ok(publish("image/probe", &[]));
    for (subject, request, refusal) in [
        ("vm/base", clone_vm("base", "shop"), Code::VmNotFound),
        ("image/debian", from_image(), Code::Denied),
        ("network/office", in_office(), Code::NetworkNotFound),
    ] {
        for (change, is_published) in [
            (publish(subject, &["team=db"]), false),
            (publish(subject, &["team=web"]), true),
            (withdraw(subject, "team=db"), true),
            (withdraw(subject, "team=web"), false),
            (publish(subject, &[]), true),
            (withdraw(subject, ""), false),
        ] {
            assert_eq!(
                by_ada(&mut c, &token, change.clone()).unwrap_err().code,
                Code::Denied
            );
            c.ok(change);
            let fault = by_ada(&mut c.clone(), &token, request.clone()).err();
            assert_eq!(
                fault.map(|fault| fault.code),
                (!is_published).then_some(refusal),
                "{subject}"
            );
            let mut others = listed(&c.state, "team=web");
            others.retain(|other| other != "image/probe");
            assert_eq!(others == [subject], is_published);
        }
    }
}

#[test]
fn lists_show_a_team_only_its_own_part() {
    let (mut c, _) = cluster();
    for subject in ["image/debian", "network/office"] {
        c.ok(publish(subject, &["team=db", "team=web"]));
    }
    c.ok(publish("network/backstage", &["team=db"]));
    let web = Permissions::new(&operator("team=web"), &[]);
    let list = list_publications(&c.state, &web);
    assert_eq!(list.networks, ["office"]);
    assert_eq!(list.pools, ["default", "fast"]);
    assert!(!format!("{list:?}").contains("team=db") && !format!("{list:?}").contains("first"));
    let is_debian = |image: &Image| image.name == "debian";
    for (team, is_listed) in [("team=web", true), ("team=ops", false)] {
        let images = list_images(&c.state, &Permissions::new(&operator(team), &[]));
        assert_eq!(
            images.iter().flat_map(|file| &file.image).any(is_debian),
            is_listed
        );
    }
}

#[test]
fn clone_of_a_template_belongs_to_the_team_and_has_none_of_its_secrets_or_rights() {
    let (mut c, token) = cluster();
    let published = c.ok(publish("vm/base", &[]));
    assert_eq!(subjects(&published, SideEffectKind::DataShared), ["volume/spare"]);
    c.ok(publish("network/office", &["team=web"]));
    c.ok(quota([1, 0, 0]));
    let refused = by_ada(&mut c, &token, clone_vm("base", "shop"));
    assert_eq!(refused.unwrap_err().code, Code::QuotaExceeded);
    c.ok(quota([2, 0, 2]));
    let id = by_ada(&mut c, &token, clone_vm("base", "shop"))
        .unwrap()
        .operation;
    assert_eq!(c.state.operation(&id).unwrap().labels(&c.state), [["team=web"]]);
    settle(&mut c);
    assert_eq!(
        (failure_of(&c, &id), c.vm("shop").state()),
        (None, VmState::Stopped)
    );
    assert_eq!(used(&c), [2, 512, 2]);

    let shop = spec(&c, "shop");
    assert_eq!(shop.labels, ["team=web"]);
    assert_eq!(
        Vec::from_iter(shop.nics.iter().map(|nic| nic.network.as_str())),
        ["office"]
    );
    assert!(shop.cloud_init.as_ref().unwrap().user_data.is_empty());
    assert!(
        shop.rules[0].name.starts_with("spread-"),
        "the group is the team's own"
    );
    let record = format!("{:?}", operation(&c, &id));
    assert!(
        !record.contains("backstage") && !record.contains("team=ops"),
        "{record}"
    );
}

#[test]
fn copy_options_keep_the_team_of_a_templates_clone_and_reveal_no_label() {
    let (mut c, token) = cluster();
    c.ok(publish("vm/base", &[]));
    c.ok(publish("network/office", &[]));
    let clone_with = |options: CopyOptions| {
        Kind::CloneVm(message!(CloneVmRequest, vm: "base", clone: "shop", copy_options: options))
    };
    let [of_template, unknown] = ["os=debian", "os=arch"].map(|label| {
        let options = message!(CopyOptions, omit_labels: vec![label.to_owned()]);
        by_ada(&mut c, &token, clone_with(options)).unwrap_err()
    });
    assert_eq!(of_template.field, "omit_labels");
    assert_eq!(of_template.message, unknown.message);
    let options = message!(CopyOptions, omit_all_labels: true, link_down: true);
    by_ada(&mut c, &token, clone_with(options)).unwrap();
    settle(&mut c);
    let shop = spec(&c, "shop");
    assert_eq!(shop.labels, ["team=web"]);
    assert!(shop.nics[0].link_down);
}

#[test]
fn a_team_can_do_nothing_else_with_a_template() {
    let (mut c, token) = cluster();
    c.ok(take("base", "golden"));
    settle(&mut c);
    c.ok(publish("vm/base", &["team=web"]));
    for request in [
        start("base"),
        delete("base"),
        take("base", "mine"),
        update("base", |change| change.vcpus = 2),
        detach_disk("base", "spare"),
        attach_disk("vm1", "spare:ro"),
        restore("base", "golden", "shop"),
        Kind::CloneVm(message!(CloneVmRequest, vm: "base", clone: "shop", team: "team=ops")),
    ] {
        let fault = by_ada(&mut c, &token, request).unwrap_err();
        assert!(fault.code.as_str().ends_with("_not_found"), "{fault}");
    }
    c.ok(start("base"));
    c.run("base", "host2");
    let refused = by_ada(&mut c, &token, clone_vm("base", "shop"));
    assert_eq!(refused.unwrap_err().code, Code::VmState);
}

#[test]
fn unfinished_clone_of_a_template_ends_with_a_cancel_or_a_withdrawal() {
    for is_withdrawn in [false, true] {
        let (mut c, token) = cluster();
        c.ok(publish("vm/base", &["team=web"]));
        let id = by_ada(&mut c, &token, clone_vm("base", "shop"))
            .unwrap()
            .operation;
        let expected = if is_withdrawn {
            c.ok(withdraw("vm/base", ""));
            Code::VmNotFound
        } else {
            by_ada(&mut c, &token, cancel(&id)).unwrap();
            Code::Cancelled
        };
        settle(&mut c);
        assert_eq!(failure_of(&c, &id), Some(expected));
        assert!(c.state.vm("shop").is_none() && c.state.snapshots().next().is_none());
    }
}

#[test]
fn operator_of_the_cluster_clones_a_template_for_a_team_or_as_it_is() {
    let (mut c, _) = cluster();
    let for_web = Kind::CloneVm(message!(CloneVmRequest, vm: "base", clone: "shop", team: "team=web"));
    assert_eq!(c.refused(for_web.clone()), Code::PublicationNotFound);
    c.ok(publish("vm/base", &["team=web"]));
    c.ok(for_web);
    c.ok(clone_vm("base", "base-2"));
    settle(&mut c);
    assert_eq!(spec(&c, "shop").labels, ["team=web"]);
    assert_eq!(spec(&c, "base-2").labels, ["os=debian", "team=ops"]);
}

#[test]
fn publication_follows_a_rename_and_never_passes_to_a_namesake() {
    let (mut c, token) = cluster();
    for subject in ["image/debian", "network/office", "vm/base"] {
        c.ok(publish(subject, &[]));
    }
    c.ok(Kind::RenameVm(
        message!(RenameVmRequest, name: "base", new_name: "golden"),
    ));
    let all = ["image/debian", "network/office", "vm/golden"];
    assert_eq!(listed(&c.state, "team=web"), all);
    let mut restored = formed("prod", c.now_ms);
    for piece in pieces(&c.state) {
        restored.ok(piece);
    }
    assert_eq!(listed(&restored.state, "team=web"), all);

    c.ok(delete("golden"));
    c.ok(delete_network("office"));
    assert_eq!(listed(&c.state, "team=web"), ["image/debian"]);
    for host in ["host1", "host2", "host3"] {
        c.ok(host_with_image(host, "second"));
        assert_eq!(
            by_ada(&mut c, &token, from_image()).unwrap_err().code,
            Code::Denied
        );
    }
    let list = list_publications(&c.state, &Permissions::of_certificate());
    assert!(list.publications[0].problem.ends_with("publish it again"));
    c.ok(Kind::NoteAction(
        message!(NoteAction, action: Action::DeleteImage("debian".into())),
    ));
    assert_eq!(listed(&c.state, "team=web"), [""; 0]);
}

#[test]
fn publishing_to_a_label_without_a_role_warns() {
    let (mut c, _) = cluster();
    let mut problem = |teams: &[&str]| {
        c.ok(publish("network/office", teams))
            .publication
            .unwrap()
            .problem
    };
    assert_eq!(problem(&["team=web"]), "");
    let warning = problem(&["team=ops", "team=gren"]);
    assert!(
        warning.starts_with("no user has a role for team=gren yet"),
        "{warning}"
    );
}

#[test]
fn invalid_publications_are_refused() {
    let (mut c, _) = cluster();
    c.ok(publish("network/office", &[]));
    for (request, code) in [
        (publish("volume/spare", &[]), Code::InvalidArgument),
        (publish("vm/none", &[]), Code::VmNotFound),
        (publish("image/none", &[]), Code::ImageNotFound),
        (publish("image/initramfs", &[]), Code::ImageUnusable),
        (publish("vm/base", &["web"]), Code::InvalidArgument),
        (
            Kind::Publish(message!(PublishRequest, subject: "vm/base")),
            Code::InvalidArgument,
        ),
        (publish("network/office", &["team=web"]), Code::InvalidArgument),
        (withdraw("network/office", "team=web"), Code::InvalidArgument),
        (withdraw("vm/base", ""), Code::PublicationNotFound),
    ] {
        assert_eq!(c.refused(request), code);
    }
    let mut older = formed_at_level("prod", 1_000, 3);
    assert_eq!(older.refused(publish("vm/base", &[])), Code::ProtocolVersion);
}
