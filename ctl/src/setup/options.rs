//! The options of `ctl join`: those that the next machine needs, and those that a configured machine cannot take any more.

use std::collections::BTreeMap;
use std::fs;

use drover_pki::JoinText;
use drover_proto::v1::Host;
use serde_json::Value;

use super::files::{DIR, Member};
use super::machine::MachineArgs;
use crate::failure::{CliError, Exit, Result};
use crate::text::quoted;

/// Placeholders: the cluster knows the names of pools and networks, but not where a host has them.
const FOLDER: &str = "FOLDER";
const BRIDGE: &str = "BRIDGE";

/// What a host is given: folders by pool, and bridges by network.
#[derive(Default)]
pub struct HostOptions {
    pub pools: BTreeMap<String, String>,
    pub bridges: BTreeMap<String, String>,
}

impl HostOptions {
    /// The pools and bridges of a member's agent.
    pub(super) fn of(member: &Member) -> Self {
        // `pointer` leads from each entry to its text.
        let texts = |entries: &Value, pointer: &str| {
            let entries = entries.as_object().into_iter().flatten();
            entries
                .filter_map(|(name, entry)| {
                    Some((name.clone(), entry.pointer(pointer)?.as_str()?.to_owned()))
                })
                .collect::<BTreeMap<_, _>>()
        };
        Self {
            pools: texts(&member.pools, ""),
            bridges: texts(&member.networks["bridges"], "/bridge"),
        }
    }

    /// Those of this machine, if it is a host of the token's cluster and this user may see them.
    pub fn of_this_machine(token: &str) -> Self {
        let found = || {
            let (member, token) = (Member::find().ok()??, token.parse::<JoinText>().ok()?);
            token
                .is_of(&member.authorities().ok()?)
                .then(|| Self::of(&member))
        };
        found().unwrap_or_default()
    }

    /// The command that gives a machine these, and the other pools and bridges of `hosts`.
    pub fn join_command(mut self, token: &str, hosts: &[Host]) -> String {
        let statuses = hosts.iter().flat_map(|host| &host.pools);
        let is_folder = |pool: &str| {
            !statuses
                .clone()
                .any(|has| has.name == pool && !has.kind.is_empty())
        };
        for spec in hosts.iter().filter_map(|host| host.spec.as_ref()) {
            for pool in spec
                .pools
                .iter()
                .filter(|pool| spec.local_pools().all(|own| own != pool.as_str()) && is_folder(pool))
            {
                self.pools
                    .entry(pool.clone())
                    .or_insert_with(|| FOLDER.to_owned());
            }
            for network in &spec.networks {
                self.bridges
                    .entry(network.clone())
                    .or_insert_with(|| BRIDGE.to_owned());
            }
        }
        let mut command = format!("ctl join {token}");
        for (option, pairs) in [("--pool", self.pools), ("--bridge", self.bridges)] {
            for (name, value) in pairs {
                command += &format!(" {option} {}", quoted(&format!("{name}={value}")));
            }
        }
        command
    }
}

/// Refuses a printed command that was pasted with its placeholders.
pub fn check_filled_in(args: &MachineArgs) -> Result<()> {
    for (option, pairs, placeholder, what) in [
        (
            "--pool",
            &args.pools,
            FOLDER,
            "the folder in which this machine mounts the pool",
        ),
        (
            "--bridge",
            &args.bridges,
            BRIDGE,
            "this machine's bridge to the network",
        ),
    ] {
        if let Some((name, _)) = pairs.iter().find(|(_, value)| value == placeholder) {
            return Err(CliError::usage(format!(
                "{option} {name}={placeholder}: replace {placeholder} by {what} {name}, or leave the option out if it has none"
            )));
        }
    }
    Ok(())
}

/// Refuses options that differ from the machine's configuration, which is never changed.
pub fn check_same(args: &MachineArgs, member: &Member) -> Result<()> {
    let mut differences = Vec::new();
    let anew = "to change that, remove the machine from the cluster and set it up again";
    if let Some(name) = args.name.as_ref().filter(|name| **name != member.name) {
        differences.push(format!("--name {name}: it is {}; {anew}", member.name));
    }
    let own = member.advertise.ip();
    if let Some(address) = args.address.filter(|address| *address != own) {
        differences.push(format!("--address {address}: it has {own}; {anew}"));
    }
    if let Some(ip) = args.second_ip.filter(|ip| Some(*ip) != member.second_ip) {
        differences.push(format!(
            "--second-ip {ip}: put \"second_ip\": \"{ip}\" in agent.json and controller.json in {DIR}, then restart their daemons"
        ));
    }
    let HostOptions { pools, bridges } = HostOptions::of(member);
    let (file, restart) = (format!("{DIR}/agent.json"), "`systemctl restart drover-agent`");
    if let (Some(address), Some(own)) = (args.migration_address, member.migration_ip)
        && address != own
    {
        differences.push(format!(
            "--migration-address {address}: it has {own}; put \"migration_ip\": \"{address}\" in {file}, then {restart}"
        ));
    }
    let resolved = |folder: &String| fs::canonicalize(folder).unwrap_or_else(|_| folder.into());
    // A machine that is only a controller has ignored these options the first time, too.
    for (name, folder) in args.pools.iter().filter(|_| member.host) {
        if pools.get(name).map(resolved) != Some(resolved(folder)) {
            differences.push(format!(
                "--pool {name}={folder}: put {name:?}: {folder:?} under \"pools\" in {file}, add ReadWritePaths={folder} under \
                 [Service] by `systemctl edit drover-agent`, then {restart}"
            ));
        }
    }
    for (name, bridge) in args.bridges.iter().filter(|_| member.host) {
        if bridges.get(name) != Some(bridge) {
            differences.push(format!(
                "--bridge {name}={bridge}: put {name:?}: {{\"bridge\": {bridge:?}}} under \"networks\".\"bridges\" in {file}, then \
                 run `ctl host enable-tunnels`, which also lets the agent make devices"
            ));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    let message = format!(
        "this machine is configured already, with other options; nothing was changed. {}",
        differences.join(". ")
    );
    Err(CliError::new(Exit::Refused, "already_member", message))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{from_value, json};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        machine: MachineArgs,
    }

    #[test]
    fn a_configured_host_refuses_another_migration_address_with_the_remedy() {
        let member: Member = from_value(json!({
            "cluster_id": "prod", "name": "host1", "advertise": "10.0.0.1:7101", "migration_ip": "10.1.0.1",
            "tls": {"ca": "ca.pem", "cert": "host.pem", "key": "host.key"},
        }))
        .unwrap();
        let check = |address: &str| {
            let line = Line::parse_from(["join", "--migration-address", address]);
            check_same(&line.machine, &member)
        };
        assert!(check("10.1.0.1").is_ok());
        let message = check("10.1.0.2").unwrap_err().message;
        assert!(
            message.contains(r#"it has 10.1.0.1; put "migration_ip": "10.1.0.2""#),
            "{message}"
        );
    }
}
