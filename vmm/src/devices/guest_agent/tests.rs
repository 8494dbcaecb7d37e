use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::replies::{ITEMS_MAX, LINE_BYTES_MAX, TEXT_CHARS_MAX};
use super::*;

/// A guest whose agent behaves like qemu-ga, and the VMM's side.
#[derive(Default)]
struct Pair {
    host: GuestAgent,
    /// Bytes that the agent has not read.
    input: Vec<u8>,
    is_frozen: bool,
    failing_thaws: u32,
    /// The commands executed, without synchronization.
    executed: Vec<String>,
}

impl Pair {
    fn connected() -> Self {
        let mut pair = Self::default();
        pair.host.set_open(true);
        pair.run();
        assert!(pair.host.is_connected());
        pair
    }

    fn execute(&mut self, request: &Value) -> Vec<u8> {
        let name = request["execute"].as_str().unwrap();
        if name == "guest-sync-delimited" {
            let reply = format!("{{\"return\": {}}}\n", request["arguments"]["id"]);
            return [&[DELIMITER][..], reply.as_bytes()].concat();
        }
        self.executed.push(name.to_owned());
        let value = match name {
            "guest-fsfreeze-status" => json!(if self.is_frozen { "frozen" } else { "thawed" }),
            "guest-fsfreeze-thaw" => {
                self.is_frozen &= self.failing_thaws > 0;
                self.failing_thaws = self.failing_thaws.saturating_sub(1);
                json!(1)
            }
            _ if self.is_frozen => return b"{\"error\": {\"desc\": \"the agent is frozen\"}}\n".to_vec(),
            "guest-fsfreeze-freeze" => {
                self.is_frozen = true;
                json!(2)
            }
            "guest-get-osinfo" => json!({"id": "debian", "name": "Debian", "pretty-name": "Debian 12"}),
            "guest-network-get-interfaces" => json!([
                {"name": "lo", "ip-addresses": [{"ip-address": "127.0.0.1", "prefix": 8}]},
                {"name": "eth0", "ip-addresses": [{"ip-address": "192.0.2.7", "prefix": 24}], "statistics": {}},
                {"name": "eth1"},
            ]),
            "guest-get-fsinfo" => {
                json!([{"mountpoint": "/", "type": "ext4", "used-bytes": 1, "total-bytes": 4}])
            }
            _ => return Vec::new(),
        };
        format!("{}\n", json!({ "return": value })).into_bytes()
    }

    fn deliver(&mut self, max: usize) {
        self.input.extend(self.host.take_output(max));
    }

    /// The agent handles its next request. Returns whether there was one.
    fn step(&mut self) -> bool {
        let Some(end) = self
            .input
            .iter()
            .position(|byte| [b'\n', DELIMITER].contains(byte))
        else {
            return false;
        };
        let line: Vec<u8> = self.input.drain(..=end).collect();
        let reply = match serde_json::from_slice::<Value>(&line) {
            Ok(request) => self.execute(&request),
            Err(_) => b"{\"error\": {\"desc\": \"JSON parse error\"}}\n".to_vec(),
        };
        self.host.receive(&reply);
        true
    }

    fn run(&mut self) {
        self.deliver(usize::MAX);
        while self.step() {
            self.deliver(usize::MAX);
        }
    }

    /// Begins a freeze, and lets the agent answer only the synchronization.
    fn send_freeze(&mut self) {
        self.host.begin_freeze().unwrap();
        self.deliver(usize::MAX);
        while self.step() {}
    }

    fn frozen() -> Self {
        let mut pair = Self::connected();
        pair.host.begin_freeze().unwrap();
        pair.run();
        assert_eq!(pair.host.freeze_progress(), FreezeProgress::Frozen);
        assert!(pair.is_frozen);
        pair
    }

    fn assert_thawed(&self) {
        assert!(!self.is_frozen && !self.host.save().must_thaw);
    }
}

fn line(reply: &Value) -> Line {
    let (mut lines, text) = (Lines::default(), format!("{reply}\n"));
    text.bytes().find_map(|byte| lines.push(byte)).unwrap()
}

#[test]
fn nothing_waits_for_a_port_that_is_closed_or_silent() {
    for is_open in [false, true] {
        let mut host = GuestAgent::default();
        host.set_open(is_open);
        host.refresh();
        assert!(!host.is_refreshing() && !host.shut_down() && host.begin_freeze().is_err());
        assert_eq!(host.info().state(), GuestAgentState::NotConnected);
        assert_eq!(host.has_output(), is_open);
    }
}

#[test]
fn a_report_is_fetched_on_demand_and_forgotten_with_its_agent() {
    let mut pair = Pair::connected();
    pair.host.advance(60_000);
    assert!(!pair.host.has_output());
    for _ in 0..2 {
        pair.host.refresh();
        pair.run();
    }
    assert_eq!(pair.executed.len(), 3, "a fresh report was fetched again");
    let info = pair.host.info();
    assert_eq!((info.state(), info.age_s), (GuestAgentState::Connected, Some(0)));
    assert_eq!(info.os.as_ref().unwrap().name, "Debian 12");
    assert_eq!(info.addresses.len(), 1);
    assert_eq!(
        (info.addresses[0].address.as_str(), info.addresses[0].prefix),
        ("192.0.2.7", 24)
    );
    assert_eq!(info.filesystems[0].total_bytes, Some(4));
    pair.host.set_open(false);
    assert_eq!(pair.host.info(), GuestAgent::default().info());
}

#[test]
fn a_freeze_that_nobody_ends_is_thawed() {
    let mut pair = Pair::frozen();
    pair.host.advance(FROZEN_MS_MAX);
    assert!(matches!(pair.host.freeze_progress(), FreezeProgress::Failed(_)));
    pair.run();
    pair.assert_thawed();
}

#[test]
fn a_freeze_that_is_answered_late_is_thawed_and_does_not_count() {
    let mut pair = Pair::connected();
    pair.send_freeze();
    pair.deliver(usize::MAX);
    pair.host.advance(REPLY_TIMEOUT_MS);
    assert!(pair.step() && pair.is_frozen);
    assert!(matches!(pair.host.freeze_progress(), FreezeProgress::Failed(_)));
    assert!(pair.host.begin_freeze().is_err());
    pair.run();
    pair.assert_thawed();
}

#[test]
fn a_thaw_that_is_answered_late_is_not_repeated() {
    let mut pair = Pair::frozen();
    pair.host.end_freeze();
    pair.deliver(usize::MAX);
    while pair.step() {}
    pair.deliver(usize::MAX);
    pair.host.advance(REPLY_TIMEOUT_MS);
    pair.run();
    pair.assert_thawed();
    assert_eq!(
        pair.executed[1..],
        ["guest-fsfreeze-thaw", "guest-fsfreeze-status"]
    );
}

#[test]
fn nothing_waits_for_a_hung_agent_until_it_answers_again() {
    let mut pair = Pair::connected();
    pair.host.refresh();
    pair.host.advance(REPLY_TIMEOUT_MS);
    pair.host.refresh();
    assert!(!pair.host.is_refreshing() && pair.host.begin_freeze().is_err());
    pair.run();
    assert!(pair.host.is_connected());
}

#[test]
fn a_failed_thaw_is_repeated_after_a_delay() {
    let mut pair = Pair::frozen();
    pair.failing_thaws = 1;
    pair.host.end_freeze();
    pair.run();
    assert_eq!(pair.host.info().state(), GuestAgentState::Frozen);
    pair.host.advance(1000);
    pair.run();
    pair.assert_thawed();
}

#[test]
fn a_refused_or_empty_freeze_fails_with_its_reason() {
    for (reply, reason) in [
        (
            "{\"error\": {\"desc\": \"hook\\u001b failed\"}}\n",
            "hook? failed",
        ),
        ("{\"return\": 0}\n", "no file system"),
        ("frozen\n", "invalid reply"),
    ] {
        let mut pair = Pair::connected();
        pair.send_freeze();
        pair.host.receive(reply.as_bytes());
        let progress = pair.host.freeze_progress();
        assert!(
            matches!(&progress, FreezeProgress::Failed(text) if text.contains(reason)),
            "{progress:?}"
        );
        pair.run();
        pair.assert_thawed();
    }
}

#[test]
fn a_shutdown_thaws_then_asks_the_agent_then_presses_the_button_also_after_a_migration() {
    let mut pair = Pair::frozen();
    assert!(pair.host.shut_down());
    assert!(!pair.host.advance(BUTTON_DELAY_MS), "the guest is still frozen");
    pair.host = GuestAgent::saved(&pair.host.save());
    pair.run();
    assert_eq!(
        pair.executed[1..],
        ["guest-fsfreeze-thaw", "guest-fsfreeze-status", "guest-shutdown"]
    );
    assert_eq!(
        [BUTTON_DELAY_MS - 1, 1, 60_000].map(|ms| pair.host.advance(ms)),
        [false, true, false]
    );
}

#[test]
fn a_refused_shutdown_presses_the_button_without_the_delay() {
    let mut pair = Pair::connected();
    assert!(pair.host.shut_down());
    pair.run();
    pair.host.receive(b"{\"error\": {\"desc\": \"disabled\"}}\n");
    assert!(pair.host.advance(1));
}

#[test]
fn lists_texts_and_lines_are_bounded() {
    let filesystem = json!({"mountpoint": "\u{1b}[2J\u{202e}ä".repeat(50), "type": "ext4"});
    let many = line(&json!({"return": vec![filesystem; 100]})).filesystems();
    assert_eq!(many.len(), ITEMS_MAX);
    assert!(many[0].mountpoint.starts_with("?[2J?ä"));
    assert_eq!(many[0].mountpoint.chars().count(), TEXT_CHARS_MAX);
    let addresses = ["<b>", "fe80::1%4"].map(|ip| json!({"ip-address": ip, "prefix": 64}));
    let valid = line(&json!({"return": [{"name": "a", "ip-addresses": addresses}]})).addresses();
    assert_eq!((valid.len(), valid[0].address.as_str()), (1, "fe80::1"));
    assert_eq!(
        line(&json!({"return": {"id": "x".repeat(LINE_BYTES_MAX)}})).os(),
        None
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(58), ..ProptestConfig::default() })]

    #[test]
    fn a_held_freeze_is_real_and_every_guest_is_thawed_in_the_end(
        steps in proptest::collection::vec((0u8..16, 0u32..40_000), 0..120),
    ) {
        let mut pair = Pair::connected();
        for (kind, number) in steps {
            match kind {
                0 | 1 => {
                    let _ = pair.host.begin_freeze();
                }
                2 => pair.host.end_freeze(),
                3 => pair.host.refresh(),
                4 => {
                    pair.host.advance(number);
                }
                5 => pair.host = GuestAgent::saved(&pair.host.save()),
                6 => {
                    pair.host.set_open(false);
                    pair.input.clear();
                    pair.host.set_open(true);
                }
                7 => pair.run(),
                8..12 => pair.deliver(number as usize % 100),
                _ => {
                    pair.step();
                }
            }
            prop_assert!(pair.is_frozen || pair.host.freeze_progress() != FreezeProgress::Frozen);
            prop_assert!(!pair.is_frozen || pair.host.save().must_thaw);
        }
        for _ in 0..3 {
            pair.host.advance(REPLY_TIMEOUT_MS);
            pair.run();
        }
        pair.assert_thawed();
    }
}

#[test]
fn an_agent_that_has_ended_differs_from_one_that_never_answered() {
    let mut silent = GuestAgent::default();
    silent.set_open(true);
    assert!(!silent.was_connected());
    let mut ended = Pair::connected().host;
    assert!(GuestAgent::saved(&ended.save()).was_connected());
    ended.set_open(false);
    assert!(ended.was_connected() && !ended.is_connected());
}
