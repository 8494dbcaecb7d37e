//! Choosing the witnesses and the automatic fence, and the losses that the status names.

use drover_proto::v1;

use crate::fake::Fake;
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
