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
    /// Address at which the other machines reach this one [default: detected from the routing table]
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Shared storage for volumes, e.g. default=/mnt/shared; can be repeated
    #[arg(long = "pool", value_name = "NAME=FOLDER", value_parser = parse_pair)]
    pub pools: Vec<(String, String)>,
    /// Existing bridge for a VM network, e.g. lan=br0; can be repeated
    #[arg(long = "bridge", value_name = "NETWORK=BRIDGE", value_parser = parse_pair)]
    pub bridges: Vec<(String, String)>,
}

/// `ctl cluster init`
#[derive(Debug, Args)]
pub struct InitArgs {
    /// ID of the cluster [default: drover- and six random digits]
    #[arg(long, value_name = "ID", value_parser = parse_name)]
    pub cluster: Option<String>,
    /// Number of controllers, including this machine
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
    /// Join token from `ctl cluster init` or `ctl cluster join-token`, or - for standard input
    pub token: String,
    /// This machine.
    #[command(flatten)]
    pub machine: MachineArgs,
}

/// `ctl cluster join-token`
#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// Add the machines as controllers as well as hosts
    #[arg(long)]
    pub controller: bool,
    /// Number of machines that can join with the token
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub uses: u32,
    /// Lifetime of the token, at most a week [default: 1h]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub valid: Option<Duration>,
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(_, value)| !value.is_empty());
    let (name, value) = pair.ok_or("expected NAME=VALUE")?;
    Ok((parse_name(name)?, value.to_owned()))
}
