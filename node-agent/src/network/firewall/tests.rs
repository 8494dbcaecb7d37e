use proptest::prelude::*;

use super::*;

const MIGRATIONS: Traffic<'_> = Traffic::Tcp(32768, 60999);

/// Parses a ruleset for a host with a documentation address (RFC 5737), which this machine does not have.
fn parsed(ruleset: &str) -> Firewall {
    Firewall::parse(ruleset, "dv1234", [192, 0, 2, 255].into())
}

/// The structure of firewalld's rules, with the rules that its remedies add.
fn firewalld(in_public: &str, in_zones: &str) -> String {
    format!(
        r#"table inet firewalld {{ # progname firewalld
	chain filter_INPUT {{
		type filter hook input priority filter + 10; policy accept;
		ct state {{ established, related }} accept
		ct status dnat accept
		iifname "lo" accept
		jump filter_INPUT_ZONES
		reject with icmpx admin-prohibited
	}}
	chain filter_FORWARD {{
		type filter hook forward priority filter + 10; policy accept;
		ct state {{ established, related }} accept
		iifname "lo" accept
		jump filter_FORWARD_ZONES
		reject with icmpx admin-prohibited
	}}
	chain filter_INPUT_ZONES {{
		{in_zones}
		iifname "eth0" goto filter_IN_public
		goto filter_IN_public
	}}
	chain filter_FORWARD_ZONES {{
		{in_zones}
	}}
	chain filter_IN_public {{
		tcp dport 22 accept
		{in_public}
		meta l4proto {{ icmp, ipv6-icmp }} accept
		reject with icmpx admin-prohibited
	}}
	chain trusted {{
		accept
	}}
}}"#
    )
}

fn dropped(ruleset: &str) -> [bool; 3] {
    let firewall = parsed(ruleset);
    [MIGRATIONS, Traffic::Tunnels, Traffic::Nat].map(|traffic| firewall.remedy(traffic).is_some())
}

#[test]
fn firewalld_is_reported_until_its_remedies_are_applied() {
    let plain = parsed(&firewalld("", ""));
    assert_eq!(
        plain.remedy(Traffic::Tunnels).unwrap(),
        "firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=SUBNET_OF_HOSTS port port=4789 protocol=udp accept'; firewall-cmd --reload"
    );
    for (in_public, in_zones, drops) in [
        ("", "", [true, true, true]),
        (
            "udp dport 4789 ct state { new, untracked } accept",
            "",
            [true, false, true],
        ),
        ("tcp dport 32768-60999 accept", "", [false, true, true]),
        ("tcp dport { 4789, 32768-40000 } accept", "", [true, true, true]),
        ("", r#"iifname "dv1234*" goto trusted"#, [true, true, false]),
        ("", "ip saddr 10.0.0.0/8 goto trusted", [false, false, false]),
    ] {
        assert_eq!(
            dropped(&firewalld(in_public, in_zones)),
            drops,
            "{in_public}{in_zones}"
        );
    }
}

#[test]
fn blocked_port_forwards_and_dns_are_reported_until_allowed() {
    for (traffic, hook, rule) in [
        (Traffic::Forwards, "forward", r#"oifname "dv1234*" accept"#),
        (Traffic::Forwards, "forward", "ct status dnat accept"),
        (Traffic::Names(10_053), "input", r#"iifname "dv1234g*" accept"#),
    ] {
        let drops = |rule: &str| {
            let chain = format!("chain c {{\ntype filter hook {hook} priority 0; policy drop;\n{rule}\n}}");
            parsed(&format!("table ip t {{\n{chain}\n}}"))
                .remedy(traffic)
                .is_some()
        };
        assert!(drops("ct state established accept") && !drops(rule), "{rule}");
    }
}

#[test]
fn suggested_command_matches_the_firewall_type() {
    let table = |table: &str, chain: &str, other: &str| {
        let ruleset = format!(
            "table {table} {{\nchain {other} {{\naccept\n}}\n\
             chain {chain} {{\ntype filter hook input priority filter; policy drop;\n}}\n}}"
        );
        parsed(&ruleset).remedy(MIGRATIONS)
    };
    for (name, chain, other, command) in [
        (
            "ip filter",
            "INPUT",
            "ufw-user-input",
            "ufw allow from SUBNET_OF_HOSTS to any port 32768:60999 proto tcp",
        ),
        (
            "ip filter",
            "INPUT",
            "x",
            "iptables -I INPUT -s SUBNET_OF_HOSTS -p tcp --dport 32768:60999 -j ACCEPT",
        ),
        (
            "inet filter",
            "input",
            "x",
            "nft insert rule inet filter input ip saddr SUBNET_OF_HOSTS tcp dport 32768-60999 accept",
        ),
    ] {
        assert_eq!(table(name, chain, other).as_deref(), Some(command));
    }
    assert_eq!(table("ip6 filter", "INPUT", "x"), None);
    assert_eq!(table("inet drover_dv1234", "input", "x"), None);
}

#[test]
fn firewall_check_ignores_accept_rules_for_unrelated_traffic() {
    for (rule, drops) in [
        (r#"iifname "docker0" oifname != "docker0" accept"#, [true, true]),
        (r#"oifname "lxcbr0" counter accept"#, [true, true]),
        (r#"oifname "br-0123456789ab" accept"#, [true, true]),
        (
            "meta mark & 0x00004000 == 0x00004000 counter accept",
            [true, true],
        ),
        (r#"iifname "dv1234*" counter accept"#, [false, true]),
        (r#"iifname "br0" oifname "br0" accept"#, [true, false]),
        (r#"xt match "physdev" counter accept"#, [true, false]),
        ("iifname @guests accept", [false, false]),
    ] {
        let head = "type filter hook forward priority filter; policy drop;";
        let firewall = parsed(&format!(
            "table ip filter {{\nchain FORWARD {{\n{head}\n{rule}\n}}\n}}"
        ));
        let found = [Traffic::Nat, Traffic::Bridged("br0")].map(|traffic| firewall.remedy(traffic).is_some());
        assert_eq!(found, drops, "{rule}");
    }
}

proptest! {
    #[test]
    fn chain_ending_in_accept_is_not_reported_as_blocking(
        rules in proptest::collection::vec("((jump|goto) (a|b)|dport|iifname|[{}]|!=|drop|[0-9]{1,6}-?|\"|x) (a|accept|[{]|drop)", 0..8),
    ) {
        let rules = rules.join("\n");
        let chains = |last: &str| format!(
            "table inet t {{\nchain b {{\n{rules}\n}}\nchain a {{\ntype filter hook input priority 0; policy drop;\n{rules}\n{last}\n}}\n}}"
        );
        prop_assert_eq!(dropped(&chains("accept")), [false; 3]);
        if !rules.contains("accept") {
            prop_assert_eq!(dropped(&chains("")), [true, true, false]);
        }
    }
}
