//! `ctl vm create|list|show|start|stop|shutdown|delete`.
//!
//! An action is done when the cluster has accepted it; the wait after it only watches. So a wait that runs out
//! (exit code 7) or is interrupted (130) changes nothing, and what was asked for still comes about.

use std::time::Duration;

use drover_proto::{Code, v1};
use drover_views::{VmState, VmView};

use super::{POLL_INTERVAL, Session};
use crate::args::{CreateArgs, Priority, Restart, ShutdownArgs, VmActionArgs, VmCommand};
use crate::client::RetryPolicy;
use crate::failure::{CliError, Exit, Result};
use crate::wait::{Wait, WaitStatus};

/// `ctl vm …` but the console.
pub async fn run(session: &Session, command: &VmCommand) -> Result<()> {
    match command {
        VmCommand::Create(args) => create(session, args).await,
        VmCommand::List => {
            let vms = session.client.vms(RetryPolicy::default()).await?;
            session
                .out
                .list(&vms.into_iter().map(VmView::from).collect::<Vec<_>>())
        }
        VmCommand::Show { vm, user_data: false } => show(session, vm).await,
        VmCommand::Show { vm, user_data: true } => super::cloud::show(session, vm).await,
        VmCommand::Start(args) => {
            let vm = session.client.start_vm(&args.vm).await?;
            wait_and_report(session, args, vm, Goal::Running).await
        }
        VmCommand::Stop(args) => {
            let vm = session.client.stop_vm(&args.vm).await?;
            wait_and_report(session, args, vm, Goal::Stopped).await
        }
        VmCommand::Shutdown(args) => shutdown(session, args).await,
        VmCommand::Migrate(args) => super::migrate::migrate(session, args).await,
        VmCommand::AttachDisk { vm, disk, wait } => {
            super::devices::attach_disk(session, vm, disk, wait).await
        }
        VmCommand::DetachDisk { vm, volume, wait } => {
            super::devices::detach_disk(session, vm, volume, wait).await
        }
        VmCommand::AttachNic { vm, nic, wait } => super::devices::attach_nic(session, vm, nic, wait).await,
        VmCommand::DetachNic { vm, nic, wait } => super::devices::detach_nic(session, vm, nic, wait).await,
        VmCommand::Set(args) => super::change::run(session, args).await,
        VmCommand::Snapshot(command) => super::snapshot::run(session, command).await,
        VmCommand::Clone { vm, name } => super::snapshot::clone(session, vm, name).await,
        VmCommand::Delete(args) => {
            let vm = session.client.delete_vm(&args.vm).await?;
            wait_and_report(session, args, vm, Goal::Gone).await
        }
        VmCommand::Connect { vm, port, wait } => super::connect::run(session, vm, *port, *wait).await,
        VmCommand::Console(args) => super::console::run(session, args).await,
        VmCommand::Upgrade(args) => super::upgrade::run(session, args).await,
    }
}

/// The guest is asked; the cluster stops the VM where it takes too long, if that is asked for.
async fn shutdown(session: &Session, args: &ShutdownArgs) -> Result<()> {
    let vm = session.client.shutdown_vm(&args.act.vm, args.force_after).await?;
    let given = args.force_after.unwrap_or_default();
    wait_and_report_within(
        session,
        &args.act,
        vm,
        Goal::Stopped,
        args.act.timeout.saturating_add(given),
    )
    .await
}

/// One VM, and beside it what is installed on its host.
async fn show(session: &Session, name: &str) -> Result<()> {
    let mut view = VmView::from(session.client.vm(name).await?);
    if let (Some(host), Some(_)) = (&view.placement.host, &view.vmm) {
        // Shown without, should the host be gone by now.
        let spec = session.client.host(host).await.ok().and_then(|host| host.spec);
        view.compare(spec.and_then(|spec| spec.vmm));
    }
    session.out.show(&view)
}

impl From<Restart> for v1::RestartPolicy {
    fn from(restart: Restart) -> Self {
        match restart {
            Restart::Never => Self::Never,
            Restart::OnFailure => Self::OnFailure,
        }
    }
}

impl From<Priority> for v1::VmPriority {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::Low => Self::Low,
            Priority::Normal => Self::Normal,
            Priority::High => Self::High,
        }
    }
}

async fn create(session: &Session, args: &CreateArgs) -> Result<()> {
    let priority = args.priority.map(v1::VmPriority::from).unwrap_or_default();
    let balloon = super::memory::balloon(session, args.balloon).await?;
    let spec = v1::VmSpec {
        name: args.name.clone(),
        vcpus: args.vcpus,
        memory_mib: args.memory,
        kernel: args.image.clone().unwrap_or_default(),
        initrd: args.initrd.clone().unwrap_or_default(),
        cmdline: args.cmdline.clone(),
        cpu_profile: args.cpu_profile.clone().unwrap_or_default(),
        restart: v1::RestartPolicy::from(args.restart).into(),
        priority: priority.into(),
        host: args.host.clone().unwrap_or_default(),
        disks: args.disks.clone(),
        nics: args.nics.clone(),
        balloon: balloon.into(),
        virtio_console: args.virtio_console,
        vsock: args.vsock,
        rules: args.rules.rules(),
        labels: args.labels.clone(),
        cloud_init: super::cloud::read(&args.cloud, args.image.is_none())?,
        ..v1::VmSpec::default()
    };
    let lacks_login = (spec.cloud_init.as_ref())
        .is_some_and(|cloud| cloud.ssh_keys.is_empty() && cloud.user_data.is_empty());
    let mut vm = session.client.create_vm(spec, args.start).await?;
    if lacks_login {
        session.out.note(&format!(
            "Nobody can log in to a cloud image without --ssh-key or --user-data; to add one, delete {} and create it again",
            args.name
        ));
    }
    if args.wait {
        vm = wait(session, &args.name, args.timeout, Goal::Running)
            .await?
            .unwrap_or(vm);
    }
    let view = VmView::from(vm);
    session.out.done(&view, &view.sentence())
}

/// What a wait waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// The guest runs.
    Running,
    /// Nothing of it runs.
    Stopped,
    /// It is no more.
    Gone,
}

impl Goal {
    fn word(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Gone => "deleted",
        }
    }

    /// Whether `vm` is where it ought to be; an error when it will not get there.
    fn reached(self, vm: &v1::Vm) -> Result<bool> {
        let (state, name) = (
            vm.state(),
            vm.spec
                .as_ref()
                .map(|spec| spec.name.as_str())
                .unwrap_or_default(),
        );
        match (self, state) {
            (Self::Running, v1::VmState::Running) | (Self::Stopped, v1::VmState::Stopped) => Ok(true),
            // What failed does not run either.
            (Self::Stopped, v1::VmState::Failed) if !vm.desired_running => Ok(true),
            (Self::Running, v1::VmState::Failed) if !restarts(vm) => {
                let reason = vm.reason.clone().unwrap_or_default();
                let message = format!("{name} failed: {}", reason.message);
                Err(CliError::new(Exit::Failed, &reason.code, message))
            }
            (Self::Running, _) if !vm.desired_running => {
                let message = format!("{name} was stopped in the meantime");
                Err(CliError::new(Exit::Refused, Code::VmStopped.as_str(), message))
            }
            (Self::Stopped, _) if vm.desired_running => {
                let message = format!("{name} was started in the meantime");
                Err(CliError::new(Exit::Refused, Code::VmState.as_str(), message))
            }
            _ => Ok(false),
        }
    }
}

/// Whether the cluster will start a failed VM again by itself.
fn restarts(vm: &v1::Vm) -> bool {
    vm.spec
        .as_ref()
        .is_some_and(|spec| spec.restart() == v1::RestartPolicy::OnFailure)
}

async fn wait_and_report(session: &Session, args: &VmActionArgs, accepted: v1::Vm, goal: Goal) -> Result<()> {
    wait_and_report_within(session, args, accepted, goal, args.timeout).await
}

async fn wait_and_report_within(
    session: &Session,
    args: &VmActionArgs,
    accepted: v1::Vm,
    goal: Goal,
    timeout: Duration,
) -> Result<()> {
    if args.no_wait {
        let view = VmView::from(accepted);
        let sentence = if view.deleting {
            format!("deleting {}", view.name)
        } else {
            view.sentence()
        };
        return session.out.done(&view, &sentence);
    }
    match wait(session, &args.vm, timeout, goal).await? {
        Some(vm) => {
            let view = VmView::from(vm);
            session.out.done(&view, &view.sentence())
        }
        None => session
            .out
            .done(&VmView::from(accepted), &format!("{} deleted", args.vm)),
    }
}

/// Waits until the VM is where it ought to be; `None` when it is gone.
async fn wait(session: &Session, name: &str, timeout: Duration, goal: Goal) -> Result<Option<v1::Vm>> {
    let wait = Wait {
        timeout: Some(timeout),
        interval: POLL_INTERVAL,
        on_interrupt: Some(format!("stopped waiting for {name} to be {}", goal.word())),
    };
    let ask = async || match session.client.vm(name).await {
        Ok(vm) => Ok(Some(vm)),
        Err(failure) if goal == Goal::Gone && failure.code == Code::VmNotFound.as_str() => Ok(None),
        Err(failure) => Err(failure),
    };
    let status = |vm: &Option<v1::Vm>| {
        let Some(vm) = vm else {
            return WaitStatus::Done;
        };
        match goal.reached(vm) {
            Ok(true) => WaitStatus::Done,
            Ok(false) => WaitStatus::Pending(late(name, timeout, goal, vm)),
            Err(failure) => WaitStatus::Failed(failure),
        }
    };
    wait.until(ask, status).await
}

/// Where the VM is instead, and why.
fn late(name: &str, timeout: Duration, goal: Goal, vm: &v1::Vm) -> String {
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
    format!(
        "{name} is still {} after {} s, not {}{why}",
        VmState::from(vm.state()),
        timeout.as_secs_f32(),
        goal.word()
    )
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
    fn a_wait_that_runs_out_says_where_the_vm_stands_and_why() {
        let vm = vm(v1::VmState::Pending, true, v1::RestartPolicy::Never);
        assert_eq!(
            late("vm1", Duration::from_millis(1500), Goal::Running, &vm),
            "vm1 is still pending after 1.5 s, not running: it ended [vmm_died]"
        );
    }
}
