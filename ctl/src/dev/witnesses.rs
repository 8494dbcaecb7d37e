//! The witness processes of a development cluster, which outlive their controllers and so must be found on their own.

use std::fs;

use serde_json::Value;

use super::folder::Folder;
use super::process::{ProcessId, pids};

/// The witness processes that run, each with its controller's name.
pub fn running(folder: &Folder) -> Vec<(&str, ProcessId)> {
    let of_cluster = |pid: i32| {
        let config_dir = fs::canonicalize(order_of(pid)?["config_dir"].as_str()?).ok()?;
        let mut names = folder.plan.controllers.iter().map(|node| node.name.as_str());
        let name = names
            .find(|name| fs::canonicalize(folder.member_dir(name)).is_ok_and(|dir| dir == config_dir))?;
        Some((name, ProcessId::from_pid(pid)?))
    };
    let mut found: Vec<_> = pids().filter_map(of_cluster).collect();
    found.sort_by_key(|(name, _)| *name);
    found
}

/// The settings on the command line of `pid`, if it is a witness process.
fn order_of(pid: i32) -> Option<Value> {
    let cmdline = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let order = cmdline.strip_prefix("drover-controller\0--witness\0")?;
    serde_json::from_str(order.trim_end_matches('\0')).ok()
}
