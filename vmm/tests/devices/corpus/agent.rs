//! The seeds of the guest agent's fuzz targets. See `fuzz/exercise_agent.rs`.

use proptest::prelude::*;

use super::exercise_agent::{agent, multiport};
use super::{check, exercise_changed};

fn replies() -> Vec<(&'static str, Vec<u8>)> {
    let report = concat!(
        r#"{"return": {"id": "debian", "pretty-name": "Debian\u001b 12", "kernel-release": "6.1"}}"#,
        "\n",
        r#"{"return": [{"name": "eth0", "ip-addresses": [{"ip-address": "192.0.2.7", "prefix": 24}]}]}"#,
        "\n",
        r#"{"return": [{"mountpoint": "/", "type": "ext4", "used-bytes": 1, "total-bytes": 4}]}"#,
        "\n",
    );
    let refused = "{\"error\": {\"desc\": \"no\"}}\n{\"return\": 0}\n{\"return\": \"thawed\"}\n";
    vec![
        ("frozen", b"\x03{\"return\": 2}\n".to_vec()),
        ("refused", [&[1][..], refused.as_bytes()].concat()),
        ("report", [&[8][..], report.as_bytes()].concat()),
    ]
}

fn drivers() -> Vec<(&'static str, Vec<u8>)> {
    let control = |port: u8, event: u8| vec![3, 8, port, 0, 0, 0, event, 0, 1, 0, 2, 128, 2, 128];
    let sync = b"\x04\x80\x05\x0f\xff{\"return\": 1}\n".to_vec();
    vec![
        (
            "agent",
            [vec![0], control(0xff, 0), control(1, 3), control(1, 6), sync].concat(),
        ),
        (
            "console",
            [vec![1], control(0xff, 0), control(0, 3), vec![1, 1, b'x', 0, 9]].concat(),
        ),
    ]
}

#[test]
fn the_corpora_of_the_guest_agent_are_replayed() {
    check("agent", &replies(), agent);
    check("multiport", &drivers(), multiport);
}

#[test]
fn a_shutdown_after_the_guest_agents_timeout_uses_the_power_button() {
    agent(&[2; 128]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn mutated_replies_and_control_messages_break_nothing(
        pick in any::<prop::sample::Index>(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        exercise_changed(&replies(), agent, pick, changes.clone());
        exercise_changed(&drivers(), multiport, pick, changes);
    }
}
