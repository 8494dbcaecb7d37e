//! `ctl volume create|resize|rename|set|list|delete`; `export` is in [`volume_export`], `move` in [`volume_move`], `adopt` in
//! [`pool_scan`].

use clap::{Args, Subcommand};
use drover_proto::{Code, rpc, v1};
use drover_views::requests::NewVolume;
use drover_views::{VolumeState, VolumeView};

use super::operation::follow::{Started, with_wait_hint};
use super::operation::unrecorded::Job;
use super::{Session, deletion, pool, pool_scan, trash, volume_export, volume_move};
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result, exit_for};
use crate::units::parse_mib;
use crate::wait::{Deadline, TimeoutArg, Wait, WaitArgs, WaitStatus};

/// `ctl volume …`
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume for `ctl vm create --disk`
    Create(CreateVolumeArgs),
    /// Grow a volume; a running guest sees the new size
    Resize {
        /// Name of the volume
        volume: String,
        /// New size in MiB or with a unit, e.g. 20G (1G = 1GB = 1024 MiB), rounded up to whole MiB
        #[arg(value_parser = parse_mib, value_name = "SIZE")]
        size: u64,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move a volume to another pool; a running VM stays on its host
    Move(volume_move::MoveArgs),
    /// Rename a volume; its VMs must be stopped
    Rename {
        /// Name of the volume
        volume: String,
        /// New name: lower-case letters, digits and '-'
        new_name: String,
    },
    /// Protect a volume from deletion and restores, or end its protection
    #[command(group(clap::ArgGroup::new("protection").required(true)))]
    Set {
        /// Name of the volume
        volume: String,
        /// Refuse to delete the volume, and to replace or abandon its data
        #[arg(long, group = "protection")]
        protect: bool,
        /// Turn --protect off
        #[arg(long, group = "protection")]
        no_protect: bool,
    },
    /// Make a volume of data that `ctl pool scan` lists, without a copy
    Adopt(pool_scan::AdoptArgs),
    /// List volumes and the VMs that use them
    #[command(alias = "ls")]
    List,
    /// Save a volume of a stopped VM, or of a snapshot, as a qcow2 file
    Export(volume_export::ExportArgs),
    /// Move a volume to the trash, unless a VM uses it or a snapshot needs it; an NBD export keeps its data
    #[command(alias = "rm")]
    Delete {
        /// Name of the volume
        volume: String,
        /// Keep the volume's file in the pool for good, outside the trash
        #[arg(long)]
        keep_data: bool,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
        /// Skip the trash, and also delete the data that restores have replaced; this cannot be undone
        #[arg(long, conflicts_with = "keep_data")]
        purge: bool,
    },
}

/// `ctl volume create …`
#[derive(Debug, Args)]
pub struct CreateVolumeArgs {
    /// Name: lower-case letters, digits and '-'
    pub name: String,
    /// Size in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB; space is allocated on
    /// write [default: size of the image]
    #[arg(long, value_parser = parse_mib, value_name = "SIZE", required_unless_present_any = ["image", "nbd"])]
    pub size: Option<u64>,
    /// Import a disk image, such as raw, qcow2 or VMDK (see `ctl image list`)
    #[arg(long)]
    pub image: Option<String>,
    /// Use an NBD export, nbd://HOST/NAME or nbd://HOST:PORT/NAME; its last 64 KiB are reserved
    #[arg(long, value_name = "URI", conflicts_with_all = ["size", "image", "pool"])]
    pub nbd: Option<String>,
    /// Pool for the volume; the VM's hosts must have it (see `ctl pool list`) [default: default]
    #[arg(long)]
    pub pool: Option<String>,
    /// Label of the team that gets the volume, e.g. team=web [default: your team, if you have one]
    #[arg(long, value_name = "LABEL")]
    pub team: Option<String>,
    /// Do not wait for the import of the image
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// `ctl volume …`
pub async fn run(session: &Session, command: VolumeCommand) -> Result<()> {
    let client = &session.client;
    match command {
        VolumeCommand::Create(args) => create(session, args).await,
        VolumeCommand::Resize { volume, size, wait } => resize(session, volume, to_bytes(size), &wait).await,
        VolumeCommand::List => {
            let volumes = client.volumes().await?;
            let hosts = match client.hosts(RetryPolicy::default()).await {
                // A user whose roles are limited to some VMs sees no hosts.
                Err(failure) if failure.code == Code::Denied.as_str() => Vec::new(),
                hosts => hosts?,
            };
            let mut views: Vec<_> = volumes.into_iter().map(VolumeView::from).collect();
            let space = VolumeView::pool_space(hosts, &views);
            views.iter_mut().for_each(|view| space.add_to(view));
            session.out.list(&views)?;
            space.lines().iter().for_each(|line| session.out.note(line));
            Ok(())
        }
        VolumeCommand::Move(args) => volume_move::run(session, args).await,
        VolumeCommand::Rename { volume, new_name } => {
            let sentence = format!("{volume} renamed to {new_name}");
            let request = v1::RenameVolumeRequest {
                request_id: String::new(),
                name: volume,
                new_name,
            };
            let view = VolumeView::from(client.ask::<rpc::RenameVolume>(request).await?);
            session.out.done(&view, &sentence)
        }
        VolumeCommand::Set { volume, protect, .. } => {
            let state = if protect { "protected" } else { "not protected" };
            let sentence = format!("volume {volume} is {state}");
            let request = v1::SetVolumeProtectionRequest {
                request_id: String::new(),
                name: volume,
                protected: protect,
            };
            let view = VolumeView::from(client.ask::<rpc::SetVolumeProtection>(request).await?);
            session.out.done(&view, &sentence)
        }
        VolumeCommand::Adopt(args) => pool_scan::adopt(session, args).await,
        VolumeCommand::Export(args) => volume_export::run(session, &args).await,
        VolumeCommand::Delete {
            volume,
            keep_data,
            purge,
            consent,
        } => {
            if !keep_data {
                deletion::confirm_volume(session, consent, &volume, purge).await?;
            }
            let data = match (keep_data, purge) {
                (true, _) => Data::Kept,
                (false, true) => Data::Purged,
                (false, false) => Data::Trashed,
            };
            let view = delete(session, &volume, data).await?;
            let VolumeView { name, pool, .. } = &view;
            let sentence = match keep_data {
                _ if view.export.is_some() => {
                    format!("{name} deleted; its data stays on the NBD server")
                }
                true if view.state != VolumeState::Ready => {
                    format!("{name} deleted; its import was incomplete, so there is no data to keep")
                }
                true if !view.used && view.image.is_none() => {
                    format!("{name} deleted; no VM has run with it, so there is no data to keep")
                }
                true => format!(
                    "{name} deleted; its data stays in pool {pool}: {}",
                    kept_data(session, &view).await
                ),
                false => match &view.trash_entry {
                    Some(id) => format!("{name} deleted{}", trash::undo_hint(id)),
                    None => format!("{name} deleted; a host with pool {pool} removes its data"),
                },
            };
            session.out.done(&view, &sentence)
        }
    }
}

/// The name of a deleted volume's data in its pool.
async fn kept_data(session: &Session, view: &VolumeView) -> String {
    let policy = RetryPolicy::default;
    // The volume is deleted, so a failure here must not fail the command.
    let hosts = session.client.hosts(policy()).await.unwrap_or_default();
    let mut pools = hosts.iter().flat_map(|host| &host.pools);
    if !pools.any(|pool| pool.name == view.pool && pool.kind == "ceph") {
        return view.file();
    }
    let cluster = session.client.cluster(true, policy()).await;
    let cluster = cluster.map_or("*".to_owned(), |cluster| cluster.id);
    format!(
        "the RBD image drover.{cluster}.{}.{}",
        view.stored_name,
        view.content.unwrap_or(0)
    )
}

fn to_bytes(mib: u64) -> u64 {
    mib.saturating_mul(1 << 20)
}

async fn create(session: &Session, args: CreateVolumeArgs) -> Result<()> {
    let CreateVolumeArgs {
        name,
        size,
        image,
        nbd,
        pool,
        team,
        no_wait,
        timeout,
    } = args;
    let new = NewVolume {
        name,
        pool,
        size_bytes: size.map(to_bytes),
        image,
        export: nbd,
        team,
    };
    let request: v1::CreateVolumeRequest = new.into();
    let required = drover_proto::levels::of_new_volume(request.volume.as_ref());
    session.client.check_level(required).await?;
    let mut view = VolumeView::from(session.client.ask::<rpc::CreateVolume>(request).await?);
    if !no_wait && view.state == VolumeState::Importing {
        view = imported(session, &view, timeout.deadline()).await?;
    }
    let running = view.operation.as_deref().filter(|_| no_wait);
    session
        .out
        .done(&view, &with_wait_hint(&view.sentence(), running))?;
    pool::warn_if_promised(session, &view).await;
    Ok(())
}

async fn resize(session: &Session, name: String, size_bytes: u64, args: &WaitArgs) -> Result<()> {
    let request = v1::ResizeVolumeRequest {
        request_id: String::new(),
        name,
        size_bytes,
    };
    let asked = VolumeView::from(session.client.ask::<rpc::ResizeVolume>(request).await?);
    let view = if asked.requested_size_bytes.is_none() {
        asked
    } else if args.no_wait {
        // The response has the requested size, which the volume may not have yet.
        let now = session.client.volume_again(&asked).await?;
        if let WaitStatus::Failed(failure) = resize_status(&now, size_bytes) {
            return Err(failure);
        }
        now
    } else {
        let what = format!("the resize of {}", asked.name);
        let ask = async || session.client.volume_again(&asked).await;
        Wait::new(session.out, what, Deadline::after(args.timeout))
            .until(ask, |view| resize_status(view, size_bytes))
            .await?
    };
    let sentence = match view.requested_size_bytes {
        Some(_) => format!("{} is being resized; see `ctl volume list`", view.name),
        None => format!("{} resized to {}", view.name, view.size()),
    };
    session.out.done(&view, &sentence)?;
    pool::warn_if_promised(session, &view).await;
    Ok(())
}

fn resize_status(view: &VolumeView, size_bytes: u64) -> WaitStatus {
    if view.requested_size_bytes == Some(size_bytes) {
        return WaitStatus::Pending(view.pending_reason.clone().unwrap_or_default());
    }
    if view.size_bytes >= size_bytes {
        return WaitStatus::Done;
    }
    let (code, why) = match &view.resize_failure {
        Some(why) => (why.code.as_str(), why.message.as_str()),
        None => (Code::Cancelled.as_str(), "a later request has replaced this one"),
    };
    let message = format!("volume {} has {}: {why}", view.name, view.size());
    let exit = Code::parse(code).map_or(Exit::Refused, exit_for);
    WaitStatus::Failed(CliError::new(exit, code, message))
}

/// The fate of a deleted volume's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// It stays in the pool for good.
    Kept,
    /// It goes to the trash, if the cluster has one.
    Trashed,
    /// A host removes it.
    Purged,
}

/// Deletes a volume.
pub async fn delete(session: &Session, name: &str, data: Data) -> Result<VolumeView> {
    let request = v1::DeleteVolumeRequest {
        request_id: String::new(),
        name: name.to_owned(),
        remove_content: data != Data::Kept,
        purge: data == Data::Purged,
    };
    Ok(session.client.ask::<rpc::DeleteVolume>(request).await?.into())
}

/// Waits until the image is copied into the volume. Ctrl-C ends that, and deletes the volume.
pub async fn imported(session: &Session, created: &VolumeView, deadline: Deadline) -> Result<VolumeView> {
    let name = &created.name;
    let wait = Wait::new(session.out, format!("the import of {name}"), deadline);
    let cancelled = CliError::interrupted(format!("import cancelled, {name} deleted"));
    let started = Started::new(created.operation.as_deref(), Job::VolumeCreation(created));
    started.wait_or_cancel(&session.client, wait, cancelled).await?;
    session.client.volume_again(created).await
}
