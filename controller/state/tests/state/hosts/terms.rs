//! Tests witness selection, the terms of the hosts' lease keepers, and the resulting timeouts.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ConfirmTerms, CreateVm, CreateVolume, EndLeaseChange, HostSpec, KeeperTerms, OfferTerms,
    RaiseFeatureLevel, ReportedTerms, SetWitnesses, UpdateSettingsRequest, VmDisk, VmSpec, Volume,
    WitnessChoice, WitnessMode, WitnessRef,
};
use drover_state::State;

use crate::common::*;
use crate::hosts::unreachable::{HEARD, MISSING, note_unreachable};

fn with_keeper(name: &str) -> HostSpec {
    HostSpec {
        witness_addrs: vec!["127.0.0.1:7102".into()],
        ..host_spec(name)
    }
}

fn choose(names: &str) -> Kind {
    let witness = |name: char| WitnessRef {
        name: name.to_string(),
        is_controller: false,
        addrs: vec!["127.0.0.1:7102".into()],
    };
    let witnesses = names.chars().map(witness).collect();
    Kind::SetWitnesses(SetWitnesses {
        witnesses,
        is_default: false,
    })
}

fn reported(host: &str, number: u64) -> Vec<ReportedTerms> {
    vec![ReportedTerms {
        host: host.into(),
        number,
    }]
}

fn offer(host: &str) -> Kind {
    Kind::OfferTerms(OfferTerms {
        hosts: reported(host, 0),
    })
}

fn confirm(number: u64) -> Kind {
    Kind::ConfirmTerms(ConfirmTerms {
        hosts: reported("host1", number),
    })
}

fn lease(lease_ms: u64) -> Kind {
    Kind::UpdateSettings(UpdateSettingsRequest {
        lease_ms: Some(lease_ms),
        ..Default::default()
    })
}

fn terms_of(c: &Cluster) -> Vec<KeeperTerms> {
    c.state.host("host1").unwrap().terms.clone()
}

fn timeout_ms(c: &Cluster) -> u64 {
    c.state.timeout_ms_of(c.state.host("host1").unwrap())
}

/// A cluster in which host1 has been offered its first keeper terms.
fn cluster() -> Cluster {
    let mut c = Cluster::with_hosts(&[]);
    c.ok(Kind::RegisterHost(with_keeper("host1")));
    c.ok(choose("abc"));
    c.ok(offer("host1"));
    c
}

#[test]
fn host_keeps_old_lease_terms_until_it_confirms_new_terms() {
    let mut c = cluster();
    c.ok(offer("host1"));
    assert_eq!(terms_of(&c).len(), 1);
    for names in ["bcd", "cde"] {
        c.ok(choose(names));
        c.ok(offer("host1"));
    }
    assert_eq!(State::decode(&c.state.encode()).unwrap().witnesses()[0].name, "c");
    let both = terms_of(&c);
    assert_eq!((both.len(), both[1].witnesses[0].name.as_str()), (2, "b"));
    assert!(both[0].number < both[1].number);
    c.ok(confirm(both[0].number));
    assert_eq!(terms_of(&c), both);
    c.ok(confirm(both[1].number));
    assert_eq!(terms_of(&c), both[1..]);
}

#[test]
fn lease_terms_persist_without_lease_keeper_until_host_reboots() {
    let mut c = cluster();
    let before = terms_of(&c);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    c.ok(choose("bcd"));
    c.ok(offer("host1"));
    c.ok(host_down("host1"));
    assert_eq!(terms_of(&c), before);
    c.ok(Kind::RegisterHost(HostSpec {
        boot_id: "boot-2".into(),
        ..host_spec("host1")
    }));
    assert!(terms_of(&c).is_empty());
}

#[test]
fn a_short_lease_needs_witnesses_on_every_host_that_is_up() {
    let mut c = Cluster::with_hosts(&[1_024]);
    assert!(
        c.fault(lease(3_499))
            .message
            .contains("the cluster has no witnesses")
    );
    let mut c = cluster();
    c.ok(Kind::RegisterHost(host_spec("host2")));
    assert!(c.fault(lease(2_000)).message.ends_with("must be upgraded: host2"));
    c.ok(host_down("host2"));
    c.ok(lease(2_000));
    assert_eq!(c.state.settings().drift_margin_ms, 500);
}

#[test]
fn a_short_lease_is_refused_while_witnesses_are_missing() {
    let mut c = cluster();
    c.ok(note_unreachable("host1", MISSING));
    let fault = c.fault(lease(3_499));
    assert!(fault.message.ends_with("are unreachable: host1"), "{fault}");
    c.ok(lease(3_500));
    c.ok(note_unreachable("host1", HEARD));
    c.ok(lease(2_000));
}

#[test]
fn host_timeout_accounts_for_previous_lease_and_nbd_volumes() {
    let mut c = cluster();
    c.ok(lease(2_000));
    let id = c.state.lease_change().unwrap().id;
    c.ok(Kind::EndLeaseChange(EndLeaseChange { id }));
    c.ok(offer("host1"));
    assert_eq!(timeout_ms(&c), 5_500);
    c.ok(confirm(terms_of(&c)[1].number));
    assert_eq!(timeout_ms(&c), 2_500);

    let volume = Volume {
        name: "data".into(),
        export: "nbd://10.0.0.9:10809/data".into(),
        size_bytes: 1 << 20,
        ..Volume::default()
    };
    c.ok(Kind::CreateVolume(CreateVolume { volume: Some(volume) }));
    let disks = vec![VmDisk {
        volume: "data".into(),
        ..VmDisk::default()
    }];
    let spec = Some(VmSpec {
        disks,
        ..vm_spec("vm1")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    c.run("vm1", "host1");
    assert_eq!(timeout_ms(&c), 4_000);
}

#[test]
fn invalid_witnesses_and_addresses_are_refused() {
    let mut c = cluster();
    for names in ["ab", "abb", "abcdef", "abcdefghijklmnopq"] {
        assert_eq!(c.refused(choose(names)), Code::InvalidArgument);
    }
    for witness_addrs in [vec!["host1:7102".to_owned()], vec!["127.0.0.1:1".to_owned(); 3]] {
        let spec = HostSpec {
            witness_addrs,
            ..host_spec("host2")
        };
        assert_eq!(c.fault(Kind::RegisterHost(spec)).field, "spec.witness_addrs");
    }
}

#[test]
fn a_choice_of_witnesses_is_validated_and_stored() {
    let set = |mode: WitnessMode, hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let witnesses = Some(WitnessChoice {
            mode: mode.into(),
            hosts,
        });
        Kind::UpdateSettings(UpdateSettingsRequest {
            witnesses,
            ..Default::default()
        })
    };
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: drover_state::levels::WITNESS_CHOICE,
    }));
    c.ok(Kind::RegisterHost(with_keeper("host1")));
    for (mode, hosts, words) in [
        (WitnessMode::Inherited, &[][..], "got inherited"),
        (WitnessMode::Hosts, &["host1"], "needs the mode named"),
        (WitnessMode::Named, &[], "0 entries"),
        (WitnessMode::Named, &["host1"; 3], "3 entries for 1 hosts"),
        (WitnessMode::Named, &["host9"], "not found"),
        (WitnessMode::Named, &["host2"], "no keeper"),
    ] {
        let fault = c.fault(set(mode, hosts));
        assert!(fault.message.contains(words), "{fault}");
    }
    assert_eq!(c.state.witness_mode(), WitnessMode::Controllers);
    c.ok(set(WitnessMode::Named, &["host1"]));
    assert_eq!(
        State::decode(&c.state.encode()).unwrap().witness_choice().hosts,
        ["host1"]
    );
}

#[test]
fn seven_witnesses_need_feature_level_4() {
    let mut c = crate::recovery::restore::formed_at_level("prod", 1_000, 3);
    assert_eq!(c.refused(choose("abcdefg")), Code::InvalidArgument);
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: 4 }));
    c.ok(choose("abcdefg"));
    for names in ["abcdef", "abcdefghijklmnopq"] {
        assert_eq!(c.refused(choose(names)), Code::InvalidArgument);
    }
}
