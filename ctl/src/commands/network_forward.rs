//! `ctl network forward add|remove|list`.

use std::num::NonZeroU16;

use clap::Subcommand;
use drover_proto::{ApiError, Code, rpc, v1};
use drover_views::requests::NewPortForward;
use drover_views::{NetworkView, PortProtocol, PublishedPortView};
use serde::Serialize;

use super::Session;
use crate::failure::Result;
use crate::output::{Output, Tabular};

/// `ctl network forward …`
#[derive(Debug, Subcommand)]
pub enum ForwardCommand {
    /// Forward a port of the gateway host, or of the floating address, to a VM
    Add {
        /// Name of a network with NAT
        network: String,
        /// Port that clients connect to, e.g. 8443 or udp/51820
        #[arg(value_parser = parse_port, value_name = "[udp/]PORT")]
        port: (PortProtocol, u32),
        /// VM and its port, e.g. web1:443
        #[arg(value_parser = parse_target, value_name = "VM:PORT")]
        target: (String, u32),
    },
    /// Remove a forward and end its connections
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// Name of the network
        network: String,
        /// Port that clients connect to
        #[arg(value_parser = parse_port, value_name = "[udp/]PORT")]
        port: (PortProtocol, u32),
    },
    /// List forwards
    #[command(alias = "ls")]
    List {
        /// Name of the network [default: all networks]
        network: Option<String>,
    },
}

fn parse_number(text: &str) -> std::result::Result<u32, &'static str> {
    let port: NonZeroU16 = text.parse().map_err(|_| "expected a port from 1 to 65535")?;
    Ok(port.get().into())
}

fn parse_port(text: &str) -> std::result::Result<(PortProtocol, u32), &'static str> {
    let (protocol, port) = text.split_once('/').unwrap_or(("tcp", text));
    let protocol = PortProtocol::parse(protocol).ok_or("expected PORT, tcp/PORT or udp/PORT")?;
    Ok((protocol, parse_number(port)?))
}

fn parse_target(text: &str) -> std::result::Result<(String, u32), &'static str> {
    let (vm, port) = text.split_once(':').ok_or("expected VM:PORT, such as web1:443")?;
    Ok((vm.to_owned(), parse_number(port)?))
}

/// `ctl network forward …`
pub async fn run(session: &Session, command: ForwardCommand) -> Result<()> {
    let client = &session.client;
    match command {
        ForwardCommand::Add {
            network,
            port: (protocol, port),
            target: (vm, vm_port),
        } => {
            let target = format!("{vm}:{vm_port}");
            let new = NewPortForward {
                protocol: Some(protocol),
                port,
                vm,
                vm_port,
            };
            let view = changed(
                session,
                client.ask::<rpc::AddPortForward>(new.request(network)).await?,
            )
            .await;
            let at = entrance(&view).unwrap_or("the gateway host");
            session.out.done(
                &view,
                &format!("{protocol}/{port} of {at} is forwarded to {target}"),
            )
        }
        ForwardCommand::Remove {
            network,
            port: (protocol, port),
        } => {
            let request = v1::RemovePortForwardRequest {
                request_id: String::new(),
                network,
                udp: protocol == PortProtocol::Udp,
                port,
            };
            let view = changed(session, client.ask::<rpc::RemovePortForward>(request).await?).await;
            session.out.done(
                &view,
                &format!("{} no longer forwards {protocol}/{port}", view.name),
            )
        }
        ForwardCommand::List { network } => list(session, network).await,
    }
}

/// The view of a network that a command has changed. Warns if its gateway does not learn of the change.
pub(super) async fn changed(session: &Session, network: v1::Network) -> NetworkView {
    let view = NetworkView::from(network);
    if let Some(name) = &view.gateway_host
        && let Ok(host) = session.client.host(name).await
        && let Some(problem) = view.gateway_problem(&[host])
    {
        Output::warn(&problem);
    }
    view
}

async fn list(session: &Session, name: Option<String>) -> Result<()> {
    let mut ports = session
        .client
        .ask::<rpc::ListPortForwards>(Default::default())
        .await?
        .forwards;
    if let Some(name) = name {
        ports.retain(|port| port.network == name);
        if ports.is_empty()
            && let Ok(known) = session.client.ask::<rpc::ListNetworks>(Default::default()).await
            && known.networks.iter().all(|network| network.name != name)
        {
            let message = format!("network {name:?} not found");
            return Err(ApiError::new(Code::NetworkNotFound, message)
                .field("network")
                .into());
        }
    }
    let rows = ports.into_iter().map(PublishedPortView::from).map(|forward| Row {
        id: format!("{}/{}", forward.protocol, forward.port),
        forward,
    });
    session.out.list(&rows.collect::<Vec<_>>())
}

/// The address or host that clients connect to.
fn entrance(network: &NetworkView) -> Option<&str> {
    network
        .floating_address
        .as_deref()
        .or(network.gateway_host.as_deref())
}

#[derive(Serialize)]
struct Row {
    #[serde(skip)]
    id: String,
    #[serde(flatten)]
    forward: PublishedPortView,
}

impl Tabular for Row {
    const HEAD: &'static [&'static str] = &["NETWORK", "AT", "PORT", "TO", "ADDRESS"];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        let at = match (&self.forward.at, &self.forward.address) {
            (Some(host), Some(address)) if host != address => format!("{host} ({address})"),
            (at, _) => at.as_deref().unwrap_or("-").to_owned(),
        };
        vec![
            self.forward.network.clone(),
            at,
            self.id.clone(),
            format!("{}:{}", self.forward.vm, self.forward.vm_port),
            self.forward.vm_address.as_deref().unwrap_or("closed").to_owned(),
        ]
    }
}
