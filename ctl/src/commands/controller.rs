//! `ctl controller`: who the controllers are.

use std::net::SocketAddr;

use clap::Subcommand;
use drover_proto::{Code, rpc, v1};
use drover_views::ClusterView;

use super::Session;
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};

/// `ctl controller …`
#[derive(Debug, Subcommand)]
pub enum ControllerCommand {
    /// Add a controller; it joins when it starts with an empty data_dir
    Add {
        /// Name of the controller, as in its certificate
        controller: String,
        /// Address for the other controllers, e.g. 10.0.0.4:7001
        #[arg(value_name = "IP:PORT")]
        addr: SocketAddr,
    },
    /// Replace a controller with a new one, or re-add it with an empty data_dir
    Replace {
        /// Name of the controller to replace
        controller: String,
        /// Name of the new controller [default: unchanged]
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
        /// Address of the new controller [default: unchanged]
        #[arg(long, value_name = "IP:PORT")]
        addr: Option<SocketAddr>,
    },
    /// Remove a controller, also one that has not joined, and revoke its certificates
    Remove {
        /// Name of the controller
        controller: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
    /// Change the address of a controller
    Set {
        /// Name of the controller
        controller: String,
        /// New address for the other controllers
        #[arg(long, value_name = "IP:PORT")]
        addr: SocketAddr,
    },
    /// Make another controller the leader
    StepDown,
}

/// `ctl controller …`
pub async fn run(session: &Session, command: ControllerCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    let (cluster, sentence) = match command {
        ControllerCommand::Add { controller, addr } => {
            let sentence = format!(
                "added {controller}; it joins when it starts at {addr} with an empty data_dir. `ctl cluster status` shows its role"
            );
            let cluster = add(session, controller, addr.to_string(), String::new()).await?;
            (cluster, sentence)
        }
        ControllerCommand::Replace { controller, by, addr } => {
            let addr = match addr {
                Some(addr) => addr.to_string(),
                None => address_of(session, &controller).await?,
            };
            let by = by.unwrap_or_else(|| controller.clone());
            let sentence = format!(
                "{by} replaces {controller} when it starts at {addr} with an empty data_dir; `ctl cluster status` shows its role"
            );
            (add(session, by, addr, controller).await?, sentence)
        }
        ControllerCommand::Remove {
            controller: name,
            consent,
        } => {
            consent.ask_final(&format!("Remove controller {name} and revoke its certificates"))?;
            let sentence = format!("removed {name} from the controllers");
            let request = v1::RemoveControllerRequest { request_id, name };
            (client.ask::<rpc::RemoveController>(request).await?, sentence)
        }
        ControllerCommand::Set { controller, addr } => {
            let sentence = format!("changed the address of {controller} to {addr}");
            let request = v1::MoveControllerRequest {
                request_id,
                name: controller,
                addr: addr.to_string(),
            };
            (client.ask::<rpc::MoveController>(request).await?, sentence)
        }
        ControllerCommand::StepDown => {
            let cluster = client.ask::<rpc::StepDown>(Default::default()).await?;
            let sentence = match cluster.leader.as_str() {
                "" => "another controller is now the leader".to_owned(),
                leader => format!("{leader} is now the leader"),
            };
            (cluster, sentence)
        }
    };
    session.out.done(&ClusterView::from(cluster), &sentence)
}

/// Admits a controller, in place of `replaces` unless that is empty.
async fn add(session: &Session, name: String, addr: String, replaces: String) -> Result<v1::Cluster> {
    let request = v1::AddControllerRequest {
        name,
        addr,
        replaces,
        ..Default::default()
    };
    session.client.ask::<rpc::AddController>(request).await
}

async fn address_of(session: &Session, name: &str) -> Result<String> {
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    let member = cluster.members.into_iter().find(|member| member.name == name);
    member.map(|member| member.addr).ok_or_else(|| {
        let message = format!("controller {name:?} not found; `ctl cluster status` lists the controllers");
        CliError::with_code(Exit::NotFound, Code::ControllerNotFound, message)
    })
}
