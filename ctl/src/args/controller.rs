//! `ctl controller …`

use std::net::SocketAddr;

use clap::Subcommand;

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
    /// Remove a controller, or cancel the addition of one that has not joined
    Remove {
        /// Name of the controller
        controller: String,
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
