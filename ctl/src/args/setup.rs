//! `ctl cluster init`, `ctl cluster join-token`, `ctl join`

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::parse::parse_name;
use crate::units::parse_duration;

/// What this machine is in the cluster.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// Name of this machine in the cluster [default: its host name]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// Address at which the other machines reach this one [default: found by the routes]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Shared storage for volumes, such as default=/mnt/shared; repeat for more
    #[arg(long = "pool", value_name = "NAME=FOLDER", value_parser = parse_pair)]
    pub pools: Vec<(String, String)>,
    /// Existing bridge for a network of VMs, such as lan=br0; repeat for more
    #[arg(long = "bridge", value_name = "NETWORK=BRIDGE", value_parser = parse_pair)]
    pub bridges: Vec<(String, String)>,
}

/// `ctl cluster init`
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Id of the cluster [default: drover- and six random digits]
    #[arg(long, value_name = "ID", value_parser = parse_name)]
    pub cluster: Option<String>,
    /// How many machines become controllers, this one included
    #[arg(long, default_value = "3", value_name = "N", value_parser = PossibleValuesParser::new(["1", "3", "5"]).try_map(|text| text.parse::<u32>()))]
    pub controllers: u32,
    /// File with the password of the user admin, or - for standard input [default: a random one]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// This machine.
    #[command(flatten)]
    pub machine: MachineArgs,
}

/// `ctl join`
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// As `ctl cluster init` or `ctl cluster join-token` printed it, or - for standard input
    pub token: String,
    /// This machine.
    #[command(flatten)]
    pub machine: MachineArgs,
}

/// `ctl cluster join-token`
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// The machines become controllers too, not only hosts
    #[arg(long)]
    pub controller: bool,
    /// How many machines can join with it
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: u32,
    /// How long it is valid, at most a week [default: 1h]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub valid: Option<Duration>,
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(_, value)| !value.is_empty());
    let (name, value) = pair.ok_or("expected a name, = and a value")?;
    Ok((parse_name(name)?, value.to_owned()))
}
