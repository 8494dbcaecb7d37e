//! `ctl vm …`
//!
//! An action is done when the cluster has accepted it; the wait after it only watches. So a wait that runs out
//! (exit code 7) or is interrupted (130) changes nothing, and what was asked for still comes about.

mod boot;
mod clone;
mod cloud;
mod connect;
pub mod console;
pub mod copy_options;
mod devices;
mod import;
mod io_limits;
mod screen;
mod set_nic;
pub mod snapshot;
mod spec;
pub mod upgrade;

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::{Code, rpc, v1};
use drover_views::requests::{NewDisk, NewNic};
use drover_views::{GUEST_REPORT_TIMEOUT, GuestView, LeftBehindView, VmState, VmView, prefixed};

use self::devices::{parse_disk, parse_nic};
use super::{Session, backup, deletion, migrate};
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::{CliError, Exit, Result};
use crate::help::Group;
use crate::units::{parse_duration, to_ms};
use crate::wait::{Deadline, WAIT_DEFAULT, Wait, WaitArgs, WaitStatus};

/// What `ctl vm connect --help` ends with.
const CONNECT_HELP: &str = "\
To log in to a guest whose sshd listens on vsock port 22 (by default with systemd 256 and later):
  ssh -o ProxyCommand='ctl vm connect %h 22' root@vm1
To log in to a guest in a network with NAT:
  ssh -o ProxyCommand='ctl vm connect --tcp %h 22' debian@vm1";

/// How `ctl vm --help` groups the commands.
pub const VM_GROUPS: &[Group] = &[
    ("Create and show", &["create", "import", "list", "show", "delete"]),
    (
        "Run",
        &[
            "start", "stop", "shutdown", "restart", "nmi", "migrate", "upgrade",
        ],
    ),
    (
        "Change",
        &[
            "set",
            "rename",
            "attach-disk",
            "detach-disk",
            "attach-nic",
            "detach-nic",
            "set-nic",
            "limit-disk",
            "limit-nic",
            "insert",
            "eject",
        ],
    ),
    ("Copy", &["snapshot", "clone"]),
    (
        "Access the guest",
        &["console", "screen", "screenshot", "send-keys", "connect"],
    ),
];

/// `ctl vm …`
#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create a VM
    Create(spec::CreateArgs),
    /// Create a VM and its volumes from an OVA or OVF, e.g. of VMware or VirtualBox
    Import(import::ImportArgs),
    /// List VMs
    #[command(aliases = ["ls", "ps"])]
    List,
    /// Show a VM
    Show {
        /// Name of the VM
        vm: String,
        /// Print only the cloud-init user data, which may contain secrets
        #[arg(long)]
        user_data: bool,
    },
    /// Start a VM and wait until it runs
    Start(VmActionArgs),
    /// Stop a VM immediately, without shutting its guest down
    Stop(VmActionArgs),
    /// Shut the guest down (guest agent, power button) and wait until the VM has stopped
    Shutdown(ShutdownArgs),
    /// Shut the guest down, start the VM again and wait until it runs
    Restart(RestartArgs),
    /// Send a non-maskable interrupt, e.g. to make a hung guest write a crash dump
    Nmi {
        /// Name of the VM
        vm: String,
    },
    /// Migrate a running VM to another host (same as `ctl migrate`)
    Migrate(migrate::MigrateArgs),
    /// Attach a volume as a disk, or withdraw its detach, and wait until the VM has it
    AttachDisk {
        /// Name of the VM
        vm: String,
        /// Name of the volume; `:ro` attaches it read-only
        #[arg(value_name = "VOLUME[:ro]", value_parser = parse_disk)]
        disk: NewDisk,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Detach a disk and wait until the guest has released it
    DetachDisk {
        /// Name of the VM
        vm: String,
        /// Name of the volume
        volume: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Change size, boot, cloud-init, restart policy, placement, labels or protection
    Set(spec::SetArgs),
    /// Attach a NIC and wait until the VM has it
    AttachNic {
        /// Name of the VM
        vm: String,
        /// Name of the network; MAC and IP are assigned if not given
        #[arg(value_name = "NETWORK[:mac=…,ip=…]", value_parser = parse_nic)]
        nic: NewNic,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Detach a NIC and wait until the guest has released it
    DetachNic {
        /// Name of the VM
        vm: String,
        /// Name of the network, or the MAC if the VM has several NICs in it
        #[arg(value_name = "NETWORK|MAC")]
        nic: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Change the network, link state, allowed addresses or VLANs of a NIC
    SetNic(set_nic::SetNicArgs),
    /// Limit the IOPS and bandwidth of each disk of a VM, or of one disk
    #[command(after_help = io_limits::HELP)]
    LimitDisk(io_limits::DiskArgs),
    /// Limit the frames and bandwidth of each NIC of a VM, or of one NIC, in each direction
    #[command(after_help = io_limits::HELP)]
    LimitNic(io_limits::NicArgs),
    /// Insert an ISO image as a CD and wait until the drive has it
    Insert {
        /// Name of the VM
        vm: String,
        /// Name of the ISO image (see `ctl image list`)
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        image: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Eject the CD and wait until the drive is empty
    Eject {
        /// Name of the VM
        vm: String,
        /// How to wait
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Take, list, restore and delete snapshots of memory and disks
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Clone a VM; the clone gets its own volumes, NICs and addresses
    Clone(clone::CloneArgs),
    /// Rename a stopped VM; it keeps its UUID, snapshots, disks and addresses
    Rename {
        /// Name of the VM
        vm: String,
        /// New name: lower-case letters, digits and '-'
        new_name: String,
    },
    /// Stop a VM and move it to the trash; its volumes and snapshots remain
    #[command(alias = "rm")]
    Delete {
        /// The VM, and how to wait
        #[command(flatten)]
        args: VmActionArgs,
        /// Skip the trash; this cannot be undone
        #[arg(long)]
        purge: bool,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
    /// Open the serial console of a VM; Ctrl-] closes it
    Console {
        /// The VM, and what to read
        #[command(flatten)]
        args: console::ConsoleArgs,
        /// Print the last output before the guest's latest panic or hang, and exit
        #[arg(long, conflicts_with = "offset")]
        crash: bool,
    },
    /// Serve the screen, keyboard and pointer of a VM on a local port for VNC viewers
    Screen(screen::server::ScreenArgs),
    /// Save the screen of a VM as a PNG file
    Screenshot(screen::ScreenshotArgs),
    /// Type text and press keys on the keyboard of a VM
    #[command(after_help = screen::KEYS_HELP)]
    SendKeys(screen::SendKeysArgs),
    /// Connect standard input and output to a guest's vsock or TCP port, e.g. for SSH
    #[command(after_help = CONNECT_HELP)]
    Connect(connect::ConnectArgs),
    /// Upgrade running VMs to the installed VMM (each guest pauses for some milliseconds)
    Upgrade(upgrade::UpgradeArgs),
}

/// `ctl vm start|stop|delete …`
#[derive(Debug, Args)]
pub struct VmActionArgs {
    /// Name of the VM
    pub vm: String,
    /// Do not wait for the result
    #[arg(long)]
    pub no_wait: bool,
    /// Stop waiting after this time
    #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
    pub timeout: Duration,
}

/// `ctl vm shutdown …`
#[derive(Debug, Args)]
pub struct ShutdownArgs {
    /// The VM, and how to wait
    #[command(flatten)]
    pub act: VmActionArgs,
    /// Stop the VM if its guest has not shut down after this time
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub force_after: Option<Duration>,
}

/// `ctl vm restart …`
#[derive(Debug, Args)]
pub struct RestartArgs {
    /// The VM, and how to wait
    #[command(flatten)]
    pub act: VmActionArgs,
    /// Restart immediately, without shutting the guest down
    #[arg(long, conflicts_with = "force_after")]
    pub force: bool,
    /// Force the restart if the guest has not shut down after this time, which is added to --timeout
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub force_after: Option<Duration>,
}

/// `ctl vm …`
pub async fn run(session: &Session, command: VmCommand) -> Result<()> {
    let (client, request_id) = (&session.client, String::new());
    match command {
        VmCommand::Create(args) => spec::create(session, args).await,
        VmCommand::Import(args) => import::run(session, &args).await,
        VmCommand::List => list(session).await,
        VmCommand::Show { vm, user_data: false } => show(session, &vm).await,
        VmCommand::Show { vm, user_data: true } => cloud::show(session, &vm).await,
        VmCommand::Start(args) => {
            let name = args.vm.clone();
            let request = v1::StartVmRequest { request_id, name };
            let vm = client.ask::<rpc::StartVm>(request).await?;
            wait_and_report(session, &args, vm, Goal::Running).await
        }
        VmCommand::Stop(args) => {
            let name = args.vm.clone();
            let request = v1::StopVmRequest { request_id, name };
            let vm = client.ask::<rpc::StopVm>(request).await?;
            wait_and_report(session, &args, vm, Goal::Stopped).await
        }
        VmCommand::Shutdown(ShutdownArgs { mut act, force_after }) => {
            let request = v1::ShutdownVmRequest {
                request_id,
                name: act.vm.clone(),
                force_after_ms: force_after.map_or(0, to_ms),
            };
            let vm = client.ask::<rpc::ShutdownVm>(request).await?;
            act.timeout = act.timeout.saturating_add(force_after.unwrap_or_default());
            wait_and_report(session, &act, vm, Goal::Stopped).await
        }
        VmCommand::Restart(args) => restart(session, args).await,
        VmCommand::Nmi { vm } => {
            let sentence = format!("NMI requested for {vm}");
            let request = v1::SendNmiRequest { request_id, name: vm };
            let view = VmView::from(client.ask::<rpc::SendNmi>(request).await?);
            session.out.done(&view, &sentence)
        }
        VmCommand::Rename { vm, new_name } => {
            let sentence = format!("{vm} renamed to {new_name}");
            let request = v1::RenameVmRequest {
                request_id,
                name: vm,
                new_name,
            };
            let view = VmView::from(client.ask::<rpc::RenameVm>(request).await?);
            session.out.done(&view, &sentence)
        }
        VmCommand::Delete { args, purge, consent } => {
            deletion::confirm_vm(session, consent, &args.vm, purge).await?;
            let name = args.vm.clone();
            let request = v1::DeleteVmRequest {
                request_id,
                name,
                purge,
            };
            let vm = client.ask::<rpc::DeleteVm>(request).await?;
            wait_and_report(session, &args, vm, Goal::Gone).await
        }
        VmCommand::Migrate(args) => migrate::migrate(session, args).await,
        VmCommand::AttachDisk { vm, disk, wait } => devices::attach_disk(session, &vm, disk, &wait).await,
        VmCommand::DetachDisk { vm, volume, wait } => devices::detach_disk(session, &vm, volume, &wait).await,
        VmCommand::AttachNic { vm, nic, wait } => devices::attach_nic(session, &vm, nic, &wait).await,
        VmCommand::DetachNic { vm, nic, wait } => devices::detach_nic(session, &vm, &nic, &wait).await,
        VmCommand::SetNic(args) => set_nic::run(session, args).await,
        VmCommand::LimitDisk(args) => io_limits::limit_disk(session, args).await,
        VmCommand::LimitNic(args) => io_limits::limit_nic(session, args).await,
        VmCommand::Insert { vm, image, wait } => boot::change_cd(session, &vm, Some(image), &wait).await,
        VmCommand::Eject { vm, wait } => boot::change_cd(session, &vm, None, &wait).await,
        VmCommand::Set(args) => spec::set(session, args).await,
        VmCommand::Snapshot(command) => snapshot::run(session, command).await,
        VmCommand::Clone(args) => clone::run(session, &args).await,
        VmCommand::Connect(args) => connect::run(session, &args).await,
        VmCommand::Console { args, crash: false } => console::run(session, &args).await,
        VmCommand::Console { args, crash: true } => console::show_crash(session, args.vm).await,
        VmCommand::Screen(args) => screen::server::run(session, &args).await,
        VmCommand::Screenshot(args) => screen::screenshot(session, args).await,
        VmCommand::SendKeys(args) => screen::send_keys(session, args).await,
        VmCommand::Upgrade(args) => upgrade::run(session, &args).await,
    }
}

async fn restart(session: &Session, args: RestartArgs) -> Result<()> {
    let RestartArgs {
        mut act,
        force,
        force_after,
    } = args;
    let request = v1::RestartVmRequest {
        request_id: String::new(),
        name: act.vm.clone(),
        force,
        force_after_ms: force_after.map_or(0, to_ms),
    };
    let vm = session.client.ask::<rpc::RestartVm>(request).await?;
    act.timeout = act.timeout.saturating_add(force_after.unwrap_or_default());
    let goal = Goal::Restarted(epoch_of(&vm));
    wait_and_report(session, &act, vm, goal).await
}

/// The VM's run epoch.
pub fn epoch_of(vm: &v1::Vm) -> u64 {
    vm.placement.as_ref().map_or(0, |placement| placement.epoch)
}

/// `ctl vm list`
pub async fn list(session: &Session) -> Result<()> {
    let vms = session.client.vms(RetryPolicy::default()).await?;
    session.out.list_as(vms, VmView::from)
}

/// One VM, and beside it what is installed on its host.
async fn show(session: &Session, name: &str) -> Result<()> {
    let mut view = VmView::from(session.client.vm(name).await?);
    if let (Some(host), Some(_)) = (&view.placement.host, &view.vmm) {
        // Shown without, should the host be gone by now.
        let spec = session.client.host(host).await.ok().and_then(|host| host.spec);
        view.compare(spec.and_then(|spec| spec.vmm));
    }
    if view.may_have_guest_report() {
        let request = v1::GetGuestInfoRequest {
            vm: view.name.clone(),
            epoch: 0,
        };
        // The VM is also shown if its host does not answer.
        let asked = Box::pin(session.client.ask::<rpc::GetGuestInfo>(request));
        let info = tokio::time::timeout(GUEST_REPORT_TIMEOUT, asked).await;
        view.guest = info.ok().and_then(|info| info.ok()).map(GuestView::from);
    }
    session.out.show(&view)?;
    backup::status::remark_on_vm(session, name).await;
    Ok(())
}

/// What a wait waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The guest runs.
    Running,
    /// The guest runs, and has booted since this epoch.
    Restarted(u64),
    /// Nothing of it runs.
    Stopped,
    /// It is no more.
    Gone,
}

impl Goal {
    fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Restarted(_) => "restarted",
            Self::Stopped => "stopped",
            Self::Gone => "deleted",
        }
    }

    /// Whether `vm` is where it ought to be; an error when it will not get there.
    fn reached(self, vm: &v1::Vm) -> Result<bool> {
        let name = vm.spec.as_ref().map_or("", |spec| spec.name.as_str());
        match (self, vm.state()) {
            (Self::Running, v1::VmState::Running) | (Self::Stopped, v1::VmState::Stopped) => Ok(true),
            // What failed does not run either.
            (Self::Stopped, v1::VmState::Failed) if !vm.desired_running => Ok(true),
            (Self::Running | Self::Restarted(_), v1::VmState::Failed) if !awaits_restart(vm) => {
                let reason = vm.reason.clone().unwrap_or_default();
                let sequel = match vm.next_start_ms {
                    0 => "",
                    _ => "; the cluster retries until the VM is stopped",
                };
                let message = format!("{name} failed: {}{sequel}", reason.message);
                Err(CliError::new(Exit::Failed, &reason.code, message))
            }
            (Self::Running | Self::Restarted(_), _) if !vm.desired_running => {
                let message = format!("{name} was stopped in the meantime");
                Err(CliError::with_code(Exit::Refused, Code::VmStopped, message))
            }
            // A migration also raises the epoch, but keeps `restarting`.
            (Self::Restarted(epoch), v1::VmState::Running) if !vm.restarting => {
                if epoch_of(vm) > epoch {
                    return Ok(true);
                }
                let message = format!("the restart of {name} was cancelled");
                Err(CliError::with_code(Exit::Refused, Code::VmState, message))
            }
            (Self::Stopped, _) if vm.desired_running => {
                let message = format!("{name} was started in the meantime");
                Err(CliError::with_code(Exit::Refused, Code::VmState, message))
            }
            _ => Ok(false),
        }
    }
}

/// Whether a wait continues until the cluster has restarted a failed VM. Under the default policy it waits for one restart, so
/// that a VM that cannot start ends the command with its reason.
fn awaits_restart(vm: &v1::Vm) -> bool {
    match vm.spec.as_ref().map(v1::VmSpec::restart) {
        Some(v1::RestartPolicy::OnFailure) => true,
        Some(v1::RestartPolicy::Auto) => vm.next_start_ms != 0 && vm.restarts == 0,
        _ => false,
    }
}

async fn wait_and_report(session: &Session, args: &VmActionArgs, accepted: v1::Vm, goal: Goal) -> Result<()> {
    // From feature level 4, a side effect has named what stays.
    let mut kinds = accepted.side_effects.iter().map(v1::SideEffect::kind);
    let is_reported = kinds.any(|kind| kind == v1::SideEffectKind::DataKept);
    let accepted = VmView::from(accepted);
    let left = accepted.left_behind.as_ref().filter(|_| !is_reported);
    let left = prefixed("\nleft behind: ", left.and_then(LeftBehindView::line));
    let undo = accepted
        .trash_entry
        .as_deref()
        .map(super::trash::undo_hint)
        .unwrap_or_default();
    if args.no_wait {
        let sentence = match accepted.deleting {
            true => format!("deleting {}{undo}{left}", accepted.name),
            false => accepted.sentence(),
        };
        return session.out.done(&accepted, &sentence);
    }
    match await_goal(session, &args.vm, args.timeout, goal).await? {
        Some(view) => session.out.done(&view, &view.sentence()),
        None => session
            .out
            .done(&accepted, &format!("{} deleted{undo}{left}", args.vm)),
    }
}

/// Waits until the VM is where it ought to be; `None` when it is gone.
pub async fn await_goal(
    session: &Session,
    name: &str,
    timeout: Duration,
    goal: Goal,
) -> Result<Option<VmView>> {
    let what = format!("{name} to be {}", goal.word());
    let wait = Wait::new(session.out, what, Deadline::after(timeout));
    let ask = async || match goal {
        // A VM that is not being deleted is a new one with the same name.
        Goal::Gone => Ok(session.client.find_vm(name).await?.filter(|vm| vm.deleting)),
        _ => session.client.vm(name).await.map(Some),
    };
    let status = |vm: &Option<v1::Vm>| {
        let Some(vm) = vm else {
            return WaitStatus::Done;
        };
        match goal.reached(vm) {
            Ok(true) => WaitStatus::Done,
            Ok(false) => WaitStatus::Pending(state_and_reason(vm)),
            Err(failure) => WaitStatus::Failed(failure),
        }
    };
    Ok(wait.until(ask, status).await?.map(VmView::from))
}

/// Where the VM is instead, and why.
pub fn state_and_reason(vm: &v1::Vm) -> String {
    let reason = vm.reason.as_ref().filter(|reason| !reason.message.is_empty());
    let is_ready = vm
        .devices
        .as_ref()
        .is_none_or(|devices| devices.power_button_ready);
    let deaf = (vm.shutdown > 0 && !is_ready)
        .then(|| ": the guest ignores its power button; use --force-after or `ctl vm stop`".to_owned());
    let why = reason
        .map(|reason| format!(": {} [{}]", reason.message, reason.code))
        .or(deaf)
        .unwrap_or_default();
    format!("it is {}{why}", VmState::from(vm.state()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(state: v1::VmState, desired_running: bool, restart: v1::RestartPolicy) -> v1::Vm {
        v1::Vm {
            spec: Some(v1::VmSpec {
                name: "vm1".to_owned(),
                restart: restart.into(),
                ..Default::default()
            }),
            state: state.into(),
            desired_running,
            reason: Some(v1::Reason {
                code: "vmm_died".to_owned(),
                message: "it ended".to_owned(),
                details: Vec::new(),
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_wait_for_running_ends_early_when_the_vm_will_not_run() {
        use v1::RestartPolicy::{Never, OnFailure};
        use v1::VmState::{Failed, Pending, Running, Stopping};
        assert!(Goal::Running.reached(&vm(Running, true, Never)).unwrap());
        assert!(!Goal::Running.reached(&vm(Pending, true, Never)).unwrap());
        let failed = Goal::Running.reached(&vm(Failed, true, Never)).unwrap_err();
        assert_eq!((failed.exit, failed.code.as_str()), (Exit::Failed, "vmm_died"));
        assert!(!Goal::Running.reached(&vm(Failed, true, OnFailure)).unwrap());
        assert_eq!(
            Goal::Running
                .reached(&vm(Stopping, false, Never))
                .unwrap_err()
                .exit,
            Exit::Refused
        );
    }

    #[test]
    fn under_the_default_policy_a_wait_for_running_outlasts_one_restart() {
        let reached = |restarts, next_start_ms| {
            Goal::Running.reached(&v1::Vm {
                restarts,
                next_start_ms,
                ..vm(v1::VmState::Failed, true, v1::RestartPolicy::Auto)
            })
        };
        assert!(!reached(0, 1_000).unwrap());
        assert_eq!(reached(0, 0).unwrap_err().message, "vm1 failed: it ended");
        let repeated = reached(1, 2_000).unwrap_err();
        assert_eq!(repeated.exit, Exit::Failed);
        assert!(repeated.message.contains("the cluster retries"));
    }

    #[test]
    fn a_wait_for_stopped_ends_early_when_somebody_starts_it() {
        use v1::RestartPolicy::Never;
        use v1::VmState::{Running, Starting, Stopped};
        assert!(Goal::Stopped.reached(&vm(Stopped, false, Never)).unwrap());
        assert!(!Goal::Stopped.reached(&vm(Running, false, Never)).unwrap());
        assert_eq!(
            Goal::Stopped
                .reached(&vm(Starting, true, Never))
                .unwrap_err()
                .exit,
            Exit::Refused
        );
        assert!(!Goal::Gone.reached(&vm(Running, false, Never)).unwrap());
    }

    #[test]
    fn a_restart_is_done_only_in_a_later_epoch_without_the_mark() {
        use v1::VmState::{Failed, Running, Starting, Stopping};
        for (state, desired_running, restarting, epoch, expected) in [
            (Running, true, true, 3, Ok(false)),
            // Migrated while its guest shuts down.
            (Running, true, true, 4, Ok(false)),
            (Stopping, true, true, 3, Ok(false)),
            (Starting, true, false, 4, Ok(false)),
            (Running, true, false, 4, Ok(true)),
            (Running, true, false, 3, Err(Exit::Refused)),
            (Running, false, false, 4, Err(Exit::Refused)),
            (Failed, true, false, 4, Err(Exit::Failed)),
        ] {
            let mut vm = vm(state, desired_running, v1::RestartPolicy::Never);
            vm.restarting = restarting;
            vm.placement.get_or_insert_default().epoch = epoch;
            let reached = Goal::Restarted(3).reached(&vm);
            assert_eq!(reached.map_err(|failure| failure.exit), expected, "{vm:?}");
        }
    }

    #[test]
    fn a_wait_says_where_the_vm_stands_and_why() {
        let vm = vm(v1::VmState::Pending, true, v1::RestartPolicy::Never);
        assert_eq!(state_and_reason(&vm), "it is pending: it ended [vmm_died]");
    }
}
