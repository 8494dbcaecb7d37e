//! `ctl network …`

use clap::{ArgGroup, Args, Subcommand};

/// `ctl network …`
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network for `ctl vm create --nic`
    Create(NetworkArgs),
    /// List networks
    #[command(alias = "ls")]
    List,
    /// Show a network, its VMs and its hosts
    Show {
        /// Name of the network
        network: String,
    },
    /// Change which addresses and DNS servers new NICs get; existing NICs keep theirs
    Set(SetNetworkArgs),
    /// Delete an unused network
    #[command(alias = "rm")]
    Delete {
        /// Name of the network
        network: String,
    },
}

/// `ctl network create …`
#[derive(Debug, Args)]
pub struct NetworkArgs {
    /// Name: lower-case letters, digits and '-'; for a bridge, its name in the hosts' configuration
    pub name: String,
    /// Connect the hosts by a VXLAN with this VNI, 1 to 16777215 [default: use a bridge on each host]
    #[arg(long, value_name = "VNI")]
    pub vxlan: Option<u32>,
    /// Connect VMs to the outside through one of the hosts (NAT), with DHCP; subnet and VNI have defaults
    #[arg(long, conflicts_with = "bridge")]
    pub nat: bool,
    /// UDP port of the VXLAN [default: 4789]
    #[arg(long, requires = "vxlan", value_name = "PORT")]
    pub port: Option<u32>,
    /// Give each NIC an IPv4 address from this subnet, e.g. 10.1.0.0/24
    #[arg(long, value_name = "CIDR")]
    pub subnet: Option<String>,
    /// Gateway address, never assigned to a NIC [default: first address of the subnet]
    #[arg(long, requires = "subnet", value_name = "IP")]
    pub gateway: Option<String>,
    /// Use only this part of the subnet, e.g. 10.1.0.100-10.1.0.199 [default: all]
    #[arg(long, requires = "subnet", value_name = "RANGE")]
    pub range: Option<String>,
    /// Exclude addresses that other machines use; can be repeated
    #[arg(long, requires = "subnet", value_name = "IP|RANGE")]
    pub exclude: Vec<String>,
    /// DNS server for guests with cloud-init or DHCP; can be repeated [default: with --nat, the gateway host's servers]
    #[arg(long, value_name = "IP")]
    pub dns: Vec<String>,
    /// Bridged network on which to create the VLAN
    #[arg(long, requires = "vlan", conflicts_with = "vxlan", value_name = "NETWORK")]
    pub bridge: Option<String>,
    /// VLAN ID, 1 to 4094
    #[arg(long, requires = "bridge", value_name = "ID")]
    pub vlan: Option<u32>,
    /// MTU in bytes [default: 1500; with --vxlan, the largest that all hosts support, up to 1450]
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// Allow VMs to send from any source address, e.g. as routers
    #[arg(long)]
    pub allow_spoofing: bool,
    /// Allow VMs to send frames with VLAN tags
    #[arg(long)]
    pub allow_vlan_tags: bool,
    /// Allow VMs to answer DHCP requests
    #[arg(long)]
    pub allow_dhcp_server: bool,
}

/// `ctl network set …`
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["range", "exclude", "dns"])))]
pub struct SetNetworkArgs {
    /// Name of the network
    pub network: String,
    /// Use only this part of the subnet; "" for all of it
    #[arg(long, value_name = "RANGE")]
    pub range: Option<String>,
    /// Replace the excluded addresses; "" for none; can be repeated
    #[arg(long, value_name = "IP|RANGE")]
    pub exclude: Vec<String>,
    /// Replace the DNS servers for new VMs; "" for none; can be repeated
    #[arg(long, value_name = "IP")]
    pub dns: Vec<String>,
}
