//! `ctl vm limit-disk|limit-nic`

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use drover_proto::{rpc, v1};
use drover_views::VmView;
use drover_views::requests::{DeviceKind, IoLimitsChange};

use crate::commands::Session;
use crate::failure::Result;
use crate::units::{parse_bandwidth_limit, parse_duration};

/// The end of both commands' help.
pub const HELP: &str = "\
Omitted values stay unchanged. Without a device, the limits apply to each one, including those attached \
later, and only operators of the whole cluster can change them. The limits of one device can only lower \
these, and the VM's team can change them.";

/// `ctl vm limit-disk …`
#[derive(Debug, Args)]
pub struct DiskArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Name of the volume (default: each disk)
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
    /// Requests per second, 10 to 10000000, or `unlimited`
    #[arg(long, group = "limits", value_parser = parse_rate, value_name = "RATE")]
    iops: Option<u64>,
}

/// `ctl vm limit-nic …`
#[derive(Debug, Args)]
pub struct NicArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Name of the network, or the MAC if the VM has several NICs in it (default: each NIC)
    #[arg(value_name = "NETWORK|MAC", value_parser = NonEmptyStringValueParser::new())]
    nic: Option<String>,
    /// Frames per second, 10 to 10000000, or `unlimited`
    #[arg(long, group = "limits", value_parser = parse_rate, value_name = "RATE")]
    frames: Option<u64>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
struct CommonArgs {
    /// Name of the VM
    vm: String,
    /// Bandwidth per second, e.g. 100MiB, or `unlimited`
    #[arg(long, group = "limits", value_parser = parse_bandwidth_mib_s, value_name = "SIZE")]
    bandwidth: Option<u64>,
    /// Unused allowance that a device may save up for a burst, 1s to 1h, or `off`
    #[arg(long, group = "limits", value_parser = parse_burst_s, value_name = "DURATION")]
    burst: Option<u64>,
}

fn parse_rate(text: &str) -> std::result::Result<u64, &'static str> {
    match text.parse() {
        _ if text == "unlimited" => Ok(0),
        Ok(rate @ 10..=10_000_000) => Ok(rate),
        _ => Err("expected 10 to 10000000, or `unlimited`"),
    }
}

fn parse_bandwidth_mib_s(text: &str) -> std::result::Result<u64, String> {
    match parse_bandwidth_limit(text)? {
        mib_s if mib_s > 1 << 20 => Err("expected 1MiB to 1TiB, or `unlimited`".to_owned()),
        mib_s => Ok(mib_s),
    }
}

fn parse_burst_s(text: &str) -> std::result::Result<u64, &'static str> {
    match parse_duration(text) {
        _ if ["off", "0", "0s"].contains(&text) => Ok(0),
        Ok(time) if time.subsec_nanos() == 0 && time.as_secs() <= 3_600 => Ok(time.as_secs()),
        _ => Err("expected whole seconds from 1s to 1h, or `off`"),
    }
}

/// `ctl vm limit-disk`
pub async fn limit_disk(session: &Session, args: DiskArgs) -> Result<()> {
    limit(session, args.common, DeviceKind::Disk, args.volume, args.iops).await
}

/// `ctl vm limit-nic`
pub async fn limit_nic(session: &Session, args: NicArgs) -> Result<()> {
    limit(session, args.common, DeviceKind::Nic, args.nic, args.frames).await
}

async fn limit(
    session: &Session,
    args: CommonArgs,
    kind: DeviceKind,
    device: Option<String>,
    operations_per_s: Option<u64>,
) -> Result<()> {
    let change = IoLimitsChange {
        kind,
        device,
        operations_per_s,
        bandwidth_mib_s: args.bandwidth,
        burst_s: args.burst,
    };
    let request = v1::UpdateVmRequest {
        vm: args.vm,
        io_limits: vec![change.into()],
        ..v1::UpdateVmRequest::default()
    };
    let view = VmView::from(session.client.ask::<rpc::UpdateVm>(request).await?);
    let limits = view.io_limits_line().unwrap_or_else(|| "none".to_owned());
    session
        .out
        .done(&view, &format!("I/O limits of {}: {limits}", view.name))
}
