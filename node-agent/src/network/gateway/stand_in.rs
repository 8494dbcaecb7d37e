//! The rules that answer ARP for a floating address while the agent is not running.
//!
//! A host without an agent stays the gateway as long as its witnesses hear it, but the kernel soon removes the address. Forwards
//! need only that clients find the host's MAC. An address with a long lifetime would do that too, but a flush of the ruleset
//! would then expose the host's own services, and nothing would give the address up to a successor.

use std::net::Ipv4Addr;

use super::floating::{CLAIM, Place};
use super::scripts::ANSWERING_S;
use crate::network::plan::Names;
use crate::network::rules::{mac_text, nft};

/// A sample chain that probes whether the kernel supports the chains of [`script`].
pub const SAMPLE: &str = "type filter hook ingress device \"lo\" priority 0; fwd to \"lo\"";

fn table(names: &Names) -> String {
    format!("netdev drover_{}_nat", names.prefix())
}

/// Whether the rules of an earlier agent still answer ARP for the address.
pub async fn has_kept(names: &Names, ip: Ipv4Addr) -> bool {
    let exists = async |command: String| nft(&[command.as_str()], "").await.is_ok();
    let table = table(names);
    exists(format!("list chain {table} address_{}", ip.to_bits())).await
        && !exists(format!("get element {table} claimed {{ {ip} }}")).await
}

/// The script that replaces the ARP responder table. The rules stop answering once another host claims or uses the
/// address. They ignore ARP probes, because an answer would make a successor without a lease release the address.
pub fn script(names: &Names, held: &[&Place]) -> String {
    let table = table(names);
    let mut script = format!("table {table}\ndelete table {table}\n");
    for place in held {
        let (ip, device) = (place.ip, &place.device_name);
        let (number, mac, claim) = (ip.to_bits(), mac_text(place.mac), mac_text(CLAIM));
        script += &format!(
            "table {table} {{
                set answering {{ type ipv4_addr; timeout {ANSWERING_S}s; }}
                set claimed {{ type ipv4_addr; flags dynamic; }}
                chain address_{number} {{
                    type filter hook ingress device \"{device}\" priority 0;
                    ether type != arp accept
                    arp saddr ip {ip} arp saddr ip != @answering add @claimed {{ arp saddr ip }}
                    arp daddr ip != {ip} accept
                    arp daddr ip @answering accept
                    arp saddr ip 0.0.0.0 arp daddr ether {claim} add @claimed {{ arp daddr ip }}
                    arp saddr ip 0.0.0.0 accept
                    arp daddr ip @claimed accept
                    meta pkttype other accept
                    arp operation request arp operation set reply \
                        arp daddr ether set arp saddr ether arp daddr ip set arp saddr ip \
                        arp saddr ether set {mac} arp saddr ip set {ip} \
                        ether daddr set ether saddr ether saddr set {mac} fwd to \"{device}\"
                }}
            }}
            add element {table} answering {{ {ip} }}\n"
        );
    }
    script
}
