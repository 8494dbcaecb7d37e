//! Choosing the witnesses and the automatic fence, and the losses that the status names.

use drover_proto::v1;

use crate::fake::Fake;
use crate::host::drained;
use crate::unreachable::assert_ends;

#[test]
fn witnesses_and_the_automatic_fence_are_set() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    for (options, code, words) in [
        ("--witnesses controllers", 0, "witness mode: controllers"),
        ("--witnesses hosts", 0, "witness mode: hosts"),
        ("--witnesses none", 0, "witness mode: none"),
        ("--witness-hosts a,b,c", 0, "witness mode: named (a, b, c)"),
        ("--fence-after 2m", 0, "fence after: 120000 ms"),
        ("--fence-after off", 0, "fence after: off"),
        ("--fence-after 10s", 0, "fence after: 10000 ms"),
        ("--fence-after 24h", 0, "fence after: 86400000 ms"),
        ("--fence-after 9s", 2, "from 10s to 24h"),
        ("--fence-after 25h", 2, "from 10s to 24h"),
        ("--fence-after 0s", 2, "or off"),
        ("--witnesses inherited", 2, "inherited"),
        ("--witnesses none --witness-hosts a", 2, "--witness-hosts"),
        ("--witnesses none --feature-level auto", 2, "--feature-level"),
    ] {
        assert_ends(&fake.run(&format!("cluster set {options}")), code, words);
    }
}

#[test]
fn witness_settings_are_not_sent_below_feature_level_4() {
    let fake = Fake::start();
    for options in ["--witnesses hosts", "--fence-after 2m"] {
        let ended = fake.run(&format!("cluster set {options}"));
        assert!(ended.stderr.contains("needs feature level 4"), "{ended:?}");
    }
    assert!(
        fake.state()
            .calls
            .iter()
            .all(|(call, _)| *call != "update_settings")
    );
}

#[test]
fn the_status_names_the_losses_that_prevent_failover_or_pause_guests() {
    let fake = Fake::start();
    let witness = |name: &str| v1::WitnessHealth {
        name: name.into(),
        is_controller: true,
        ..Default::default()
    };
    fake.state().availability = Some(v1::Availability {
        witnesses: ["c1", "c2", "c3"].map(witness).to_vec(),
        witness_choice: Some(v1::WitnessChoice {
            mode: v1::WitnessMode::Controllers.into(),
            hosts: Vec::new(),
        }),
        blocks_failover: vec!["host1".into(), "rack=a".into()],
        pauses_guests: vec!["rack=a".into()],
        ..Default::default()
    });
    let status = fake.run("cluster status");
    for words in [
        "after the loss of host1 or rack=a",
        "after the loss of rack=a",
        "any 2 of the controllers c1, c2, c3",
        "ctl cluster set --witnesses hosts",
    ] {
        assert_ends(&status, 0, words);
    }
}

#[test]
fn draining_or_removing_a_witness_that_failovers_need_causes_a_warning() {
    for witness in ["host1", "host2"] {
        let fake = drained(v1::DrainPhase::Empty, None);
        fake.state().availability = Some(v1::Availability {
            witness_choice: Some(v1::WitnessChoice {
                mode: v1::WitnessMode::Named.into(),
                hosts: vec![witness.into()],
            }),
            blocks_failover: vec![witness.into()],
            ..Default::default()
        });
        for line in [
            "host drain host1 --dry-run",
            "host drain host1 --no-wait",
            "host drain host1",
            "host remove host1",
        ] {
            let ended = fake.run(line);
            let warns = ended.stderr.contains("--witness-hosts");
            assert_eq!((ended.code, warns), (Some(0), witness == "host1"), "{ended:?}");
        }
    }
}
