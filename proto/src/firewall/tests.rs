use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any};
use proptest::test_runner::RngSeed;
use proptest::{prop_assert, prop_assert_eq, proptest};

use super::*;

fn refusal<T: FromStr<Err = ApiError> + fmt::Debug>(text: &str) -> String {
    text.parse::<T>().unwrap_err().message
}

#[test]
fn invalid_firewall_values_are_rejected_with_a_hint() {
    for (message, remedy) in [
        (refusal::<Service>("tcp/0"), "1 to 65535"),
        (refusal::<Service>("tcp/65536"), "1 to 65535"),
        (refusal::<Service>("tcp/+22"), "1 to 65535"),
        (refusal::<Service>("udp/9-8"), "ascending"),
        (refusal::<Service>("ip/6"), "write tcp"),
        (refusal::<Service>("22"), "tcp/5432"),
        (refusal::<Peer>("10.0.0.5/24"), "write 10.0.0.0/24"),
        (refusal::<Peer>("10.0.0.0/33"), "10.0.0.0/24"),
        (refusal::<Peer>("web1"), "tier=web"),
        (refusal::<Peer>("a=b; accept"), "tier=db"),
        (refusal::<Peer>("a=1,a-b=1,a=2"), "each key once"),
        (refusal::<VlanRange>("4095"), "1 to 4094"),
    ] {
        assert!(message.contains(remedy), "{message}");
    }
}

#[test]
fn a_rule_allows_only_its_service_family_and_peers() {
    let rules = [FirewallRule {
        service: "tcp/20-22".to_owned(),
        peers: vec!["0.0.0.0/0".to_owned(), "tier=web,env=prod".to_owned()],
    }];
    let allows = |service: &str, peer: &str, group: &str| {
        verdict(&rules, service.parse().unwrap(), peer.parse().ok(), |selector| {
            selector == group
        })
        .is_some()
    };
    assert!(allows("tcp/22", "10.0.0.1", ""));
    assert!(allows("tcp/20", "fd00::1", "env=prod,tier=web"));
    assert!(!allows("tcp/22", "fd00::1", ""));
    assert!(!allows("tcp/23", "10.0.0.1", ""));
    assert!(!allows("udp/22", "10.0.0.1", ""));
    assert!(!allows("tcp/22", "", "env=prod,tier=web"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_service_is_parsed_from_its_text(text in "(any|icmp|tcp|udp|ip)(/[0-9]{1,5}(-[0-9]{1,5})?)?") {
        if let Ok(service) = text.parse::<Service>() {
            prop_assert_eq!(service.to_string().parse::<Service>(), Ok(service));
        }
    }

    #[test]
    fn cidr_block_round_trips_through_text(address in any::<IpAddr>(), prefix in 0..=128_u8) {
        if let Some(block) = Cidr::new(address, prefix) {
            prop_assert!(block.contains(address));
            prop_assert_eq!(block.to_string().parse::<Peer>(), Ok(Peer::Cidr(block)));
        }
    }

    #[test]
    fn disjoint_cidr_blocks_cover_each_address_exactly_once(blocks in vec((any::<u8>(), 24..=32_u8), 0..12)) {
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        let disjoint = Cidr::disjoint(blocks.iter().map(|&(last, prefix)| Cidr::new(address(last), prefix).unwrap()));
        for last in 0..=u8::MAX {
            let is_listed = blocks.iter().any(|&(other, prefix)| u32::from(other ^ last) >> (32 - prefix) == 0);
            let count = disjoint.iter().filter(|block| block.contains(address(last))).count();
            prop_assert_eq!(count, usize::from(is_listed));
        }
    }
}
