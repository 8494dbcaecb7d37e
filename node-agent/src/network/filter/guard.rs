//! A table that drops the frames of the agent's devices while the ordinary table is missing.
//!
//! The ordinary table marks the frames that it has accepted, and the guard drops the others. A netlink socket owns the guard,
//! so `nft flush ruleset` skips it, and it ends with the agent. `nft` cannot create such a table for another process, so the
//! messages are built here. The numbers are those of `linux/netfilter/nf_tables.h`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, recv, send};

use super::events::netfilter_socket;
use super::render::hook;
use crate::network::nic::Names;
use crate::network::rules;

/// The packet mark bit for accepted frames. It is set just before the guard chain and cleared just after.
const ACCEPTED: u32 = 0x1000_0000;
/// Priority of the guard, which runs after the filter chains of the ordinary table.
const PRIORITY: i32 = -90;
/// For each hook: its name and number, then the name and number of the `meta` key that holds the device name.
const HOOKS: [(&str, u32, &str, u32); 2] =
    [("prerouting", 0, "iifname", 6), ("postrouting", 4, "oifname", 7)];

const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = 0xa00;
const NEW_CHAIN: u16 = 0xa03;
const NEW_RULE: u16 = 0xa06;
const REQUEST_CREATE: u16 = 0x401;
/// `nfgenmsg`: the bridge family, version 0, and the subsystem of nftables.
const BRIDGE_TABLES: [u8; 4] = [7, 0, 0, 10];
const NESTED: u16 = 0x8000;
const TABLE_OWNER: u32 = 2;
const META_MARK: u32 = 3;
const REGISTER: u32 = 1;
const VERDICT_REGISTER: u32 = 0;
const EQUAL: u32 = 0;
const DROP: u32 = 0;

/// The chains of the ordinary table that mark accepted frames, so that the guard table lets them pass.
pub(super) fn marking_chains(names: &Names) -> String {
    let mut chains = String::new();
    for (name, _, device, _) in HOOKS {
        let change = format!("{device} \"{}*\" meta mark set meta mark", names.prefix());
        chains += &format!(
            "chain mark_{name} {{\n{}{change} | {ACCEPTED:#x}\n}}\nchain unmark_{name} {{\n{}{change} & {:#x}\n}}\n",
            hook(name, PRIORITY - 1),
            hook(name, PRIORITY + 1),
            !ACCEPTED
        );
    }
    chains
}

/// Whether `nft --json` can list a table with an owner. Before version 1.1 the output is truncated at such a table.
pub(super) async fn can_be_listed() -> bool {
    let version = rules::nft(&["--version"], "").await;
    version.is_ok_and(|version| !version.contains(" v0.") && !version.contains(" v1.0."))
}

/// Creates the guard, which exists until the returned socket is closed.
///
/// # Errors
/// The kernel's error. Tables have owners from Linux 5.12 on.
pub(super) fn create(names: &Names) -> io::Result<OwnedFd> {
    // A saved ruleset cannot be loaded while one of its tables has an owner, so each guard gets a unique name.
    let unique = getrandom::u32().map_err(|error| io::Error::other(error.to_string()))?;
    let table = || text(1, &format!("{}_guard_{unique:x}", rules::table(names)));
    let mut batch = message(BATCH_BEGIN, &[]);
    batch.extend(message(NEW_TABLE, &[table(), number(2, TABLE_OWNER)]));
    for (name, hook, _, device) in HOOKS {
        let hook = nested(4, &[number(1, hook), attribute(2, &PRIORITY.to_be_bytes())]);
        batch.extend(message(
            NEW_CHAIN,
            &[table(), text(3, name), hook, text(7, "filter")],
        ));
        batch.extend(message(
            NEW_RULE,
            &[table(), text(2, name), drop_unmarked(device, names.prefix())],
        ));
    }
    batch.extend(message(BATCH_END, &[]));
    let socket = netfilter_socket(0)?;
    send(socket.as_raw_fd(), &batch, MsgFlags::empty())?;
    // The kernel has handled the batch by now, and answers only with errors.
    let mut answer = [0; 20];
    match recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty()) {
        Err(nix::Error::EAGAIN) => Ok(socket),
        Err(error) => Err(error.into()),
        Ok(_) => {
            let [.., a, b, c, d] = answer;
            Err(io::Error::from_raw_os_error(-i32::from_ne_bytes([a, b, c, d])))
        }
    }
}

/// The expressions of `DEVICE "PREFIX*" meta mark & ACCEPTED == 0 drop`.
fn drop_unmarked(device: u32, prefix: &str) -> Vec<u8> {
    let expression = |name: &str, fields: &[Vec<u8>]| nested(1, &[text(1, name), nested(2, fields)]);
    let data = |kind: u16, bytes: &[u8]| nested(kind, &[attribute(1, bytes)]);
    let load = |key: u32| expression("meta", &[number(1, REGISTER), number(2, key)]);
    let equals = |bytes: &[u8]| expression("cmp", &[number(1, REGISTER), number(2, EQUAL), data(3, bytes)]);
    // Source, destination, length, mask and XOR value.
    let mask = [
        number(1, REGISTER),
        number(2, REGISTER),
        number(3, 4),
        data(4, &ACCEPTED.to_ne_bytes()),
        data(5, &[0; 4]),
    ];
    let verdict = nested(2, &[nested(2, &[number(1, DROP)])]);
    let expressions = [
        load(device),
        equals(prefix.as_bytes()),
        load(META_MARK),
        expression("bitwise", &mask),
        equals(&[0; 4]),
        expression("immediate", &[number(1, VERDICT_REGISTER), verdict]),
    ];
    nested(4, &expressions)
}

fn message(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = attributes.concat();
    let length = (20 + body.len() as u32).to_ne_bytes();
    let parts: [&[u8]; 6] = [
        &length,
        &kind.to_ne_bytes(),
        &REQUEST_CREATE.to_ne_bytes(),
        &[0; 8],
        &BRIDGE_TABLES,
        &body,
    ];
    parts.concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [4 + value.len() as u16, kind].map(u16::to_ne_bytes).concat();
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}
