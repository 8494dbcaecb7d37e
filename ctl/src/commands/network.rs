//! `ctl network create|list|show|set|delete`.

use clap::{ArgGroup, Args, Subcommand};
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::requests::{NetworkChange, NewNetwork};
use drover_views::{NetworkKind, NetworkView};

use super::network_forward::{self, changed};
use super::{Session, replacement};
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::{CliError, Result};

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
    /// Change the options of NAT, or which addresses and DNS servers new NICs get
    Set(SetNetworkArgs),
    /// Forward ports to the VMs of a network with NAT
    #[command(subcommand)]
    Forward(network_forward::ForwardCommand),
    /// Delete a network, unless a VM uses it or a snapshot needs it
    #[command(alias = "rm")]
    Delete {
        /// Name of the network
        network: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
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
    /// Keep VMs away from private addresses, hosts, controllers and storage [default with --nat]
    #[arg(long, requires = "nat")]
    pub isolate: bool,
    /// Let VMs reach everything that the gateway host reaches
    #[arg(long, requires = "nat", conflicts_with_all = ["isolate", "reachable"])]
    pub no_isolate: bool,
    /// Let VMs reach these addresses despite isolation; can be repeated
    #[arg(long, requires = "nat", value_name = "IP|CIDR")]
    pub reachable: Vec<String>,
    /// Unused address in the hosts' LAN for port forwards, which follows the gateway host
    #[arg(long, requires = "nat", value_name = "IP")]
    pub floating_address: Option<String>,
    /// Host that performs NAT whenever it can [default: the cluster chooses]
    #[arg(long, requires = "nat", value_name = "HOST")]
    pub gateway_host: Option<String>,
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
    /// Keep VMs away from private addresses, hosts, controllers and storage
    #[arg(long, group = "change")]
    pub isolate: bool,
    /// Let VMs reach everything that the gateway host reaches
    #[arg(long, group = "change", conflicts_with = "isolate")]
    pub no_isolate: bool,
    /// Replace the addresses that VMs reach despite isolation; "" for none; can be repeated
    #[arg(long, group = "change", value_name = "IP|CIDR")]
    pub reachable: Vec<String>,
    /// Unused address in the hosts' LAN for port forwards; "" for none
    #[arg(long, group = "change", value_name = "IP")]
    pub floating_address: Option<String>,
    /// Move the gateway to this host and keep it there, which breaks connections once; "" lets the cluster choose
    #[arg(long, group = "change", value_name = "HOST")]
    pub gateway_host: Option<String>,
    /// Make the gateway the DNS server of the VMs, so that they resolve each other's names
    #[arg(long, group = "change")]
    pub resolve_names: bool,
    /// Stop answering DNS queries on the gateway
    #[arg(long, group = "change", conflicts_with = "resolve_names")]
    pub no_resolve_names: bool,
}

/// `ctl network …`
pub async fn run(session: &Session, command: NetworkCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    match command {
        NetworkCommand::Create(args) => {
            let request = v1::CreateNetworkRequest::from(NewNetwork::from(args));
            let view = NetworkView::from(client.ask::<rpc::CreateNetwork>(request).await?);
            let mut sentence = format!("{} created: {}", view.name, view.what());
            if view.nat {
                sentence += &format!("; {}", view.isolation());
            }
            if view.preferred_gateway_host.is_some() {
                sentence += &format!("; gateway host: {}", view.gateway_line());
            }
            session.out.done(&view, &sentence)
        }
        NetworkCommand::List => session.out.list(&networks(session).await?),
        NetworkCommand::Show { network } => {
            let found = networks(session).await?;
            let found = found.iter().find(|view| view.name == network);
            let view = found.ok_or_else(|| {
                let message = format!("network {network:?} not found");
                CliError::from(ApiError::new(Code::NetworkNotFound, message).field("name"))
            })?;
            session.out.show(view)
        }
        NetworkCommand::Set(args) => set(session, args).await,
        NetworkCommand::Forward(command) => network_forward::run(session, command).await,
        NetworkCommand::Delete {
            network: name,
            consent,
        } => {
            consent.ask_final(&format!("Delete network {name}"))?;
            let request = v1::DeleteNetworkRequest { request_id, name };
            let view = changed(session, client.ask::<rpc::DeleteNetwork>(request).await?).await;
            session.out.done(&view, &format!("{} deleted", view.name))
        }
    }
}

impl From<NetworkArgs> for NewNetwork {
    fn from(args: NetworkArgs) -> Self {
        let NetworkArgs {
            name,
            vxlan,
            nat,
            isolate,
            no_isolate,
            reachable,
            floating_address,
            gateway_host,
            port,
            subnet,
            gateway,
            range,
            exclude,
            dns,
            bridge,
            vlan,
            mtu,
            allow_spoofing,
            allow_vlan_tags,
            allow_dhcp_server,
        } = args;
        Self {
            name,
            kind: vxlan.and(Some(NetworkKind::Vxlan)),
            vni: vxlan,
            port,
            subnet,
            gateway,
            mtu,
            allow_spoofing,
            range,
            excluded: exclude,
            dns,
            trunk: bridge,
            vlan,
            allow_vlan_tags,
            allow_dhcp_server,
            nat,
            isolate: (isolate || no_isolate).then_some(isolate),
            reachable,
            floating_address,
            preferred_gateway_host: gateway_host,
        }
    }
}

async fn set(session: &Session, args: SetNetworkArgs) -> Result<()> {
    let SetNetworkArgs {
        network,
        range,
        exclude,
        dns,
        isolate,
        no_isolate,
        reachable,
        floating_address,
        gateway_host,
        resolve_names,
        no_resolve_names,
    } = args;
    let change = NetworkChange {
        range: range.map(Some),
        excluded: replacement(exclude),
        dns: replacement(dns),
        isolate: (isolate || no_isolate).then_some(isolate),
        reachable: replacement(reachable),
        floating_address: floating_address.map(Some),
        resolves_names: (resolve_names || no_resolve_names).then_some(resolve_names),
        preferred_gateway_host: gateway_host.map(Some),
    };
    let request = change.request(network);
    let nat_option = request.nat_option();
    let chooses_gateway = request.preferred_gateway_host.is_some();
    let view = changed(session, session.client.ask::<rpc::SetNetwork>(request).await?).await;
    let mut sentence = format!("{} assigns {}", view.name, view.gives_out());
    if nat_option.is_some() {
        let floating = view.floating_address.as_deref().unwrap_or("none");
        let resolves = if view.resolves_names {
            "resolves"
        } else {
            "does not resolve"
        };
        sentence += &format!(
            "; {}; {resolves} names; floating address: {floating}",
            view.isolation()
        );
    }
    if chooses_gateway {
        sentence += &format!("; gateway host: {}", view.gateway_line());
    }
    session.out.done(&view, &sentence)
}

async fn networks(session: &Session) -> Result<Vec<NetworkView>> {
    let client = &session.client;
    let networks = client
        .ask::<rpc::ListNetworks>(Default::default())
        .await?
        .networks;
    let hosts = match client.hosts(RetryPolicy::default()).await {
        // A user whose roles are limited to some VMs sees no hosts.
        Err(failure) if failure.code == Code::Denied.as_str() => Vec::new(),
        hosts => hosts?,
    };
    let view = NetworkView::with_problems(&networks, hosts);
    Ok(networks.into_iter().map(view).collect())
}
