//! Creates the images, the volumes and the VM of an import, as one operation. The cluster removes what the VM does not use,
//! or everything if the import fails.

use std::time::Duration;

use drover_proto::{Code, rpc, v1};
use drover_views::requests::NewVolume;
use drover_views::{OperationState, VmView, VolumeState, VolumeView};

use super::plan::{Plan, PlannedDisk, Source, whole_mib};
use crate::client::{RetryPolicy, request_id};
use crate::commands::operation::driven::Driven;
use crate::commands::operation::follow::{self, UNDO_TIMEOUT};
use crate::commands::{Session, image, volume};
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::wait::{Deadline, Wait, WaitStatus};

/// Hexadecimal digits that make the name of an image unique.
const TAG_CHARS: usize = 12;
/// An import outlasts an outage of the network of this length.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// An import in progress.
struct Creation<'a> {
    session: &'a Session,
    interrupts: &'a mut Interrupts,
    tag: String,
}

/// Creates the VM, stopped, and enters the volumes' sizes into the plan. A failure leaves nothing but what its message names.
pub async fn create(session: &Session, plan: &mut Plan, interrupts: &mut Interrupts) -> Result<VmView> {
    let operation = Driven::begin(&session.client, "vm-import", &plan.name, IDLE_TIMEOUT).await?;
    let within = Session {
        client: operation.client()?,
        out: session.out,
    };
    let mut creation = Creation::new(&within, interrupts)?;
    let created = match operation.during(Box::pin(creation.prepare(plan))).await {
        Ok(spec) => create_vm(&within, spec).await,
        Err(failure) => Err(failure),
    };
    let wait = Wait {
        sequel: String::new(),
        handles_interrupt: false,
        ..Wait::new(session.out, "the import's cleanup", Deadline::after(UNDO_TIMEOUT))
    };
    let ended = interrupts
        .during(Box::pin(operation.end(created.as_ref().err(), wait)))
        .await;
    let left = match &ended {
        Ok(ended) => follow::leftovers(ended).map(|left| left.message),
        Err(_) => Some(operation.sequel()),
    };
    let vm = match (created, ended) {
        (Ok(vm), _) => vm,
        // Only the answer to `CreateVm` was lost.
        (Err(_), Ok(ended)) if ended.state == OperationState::Succeeded => {
            session.client.vm(&plan.name).await?.into()
        }
        (Err(failure), _) => return Err(failure.followed_by(&left.unwrap_or_default())),
    };
    if let Some(left) = left {
        session.out.note(&format!("warning: {left}"));
        plan.warnings.push(left);
    }
    Ok(vm)
}

async fn create_vm(session: &Session, spec: v1::VmSpec) -> Result<VmView> {
    let request = v1::CreateVmRequest {
        request_id: String::new(),
        spec: Some(spec),
        start: false,
    };
    Ok(session.client.ask::<rpc::CreateVm>(request).await?.into())
}

impl<'a> Creation<'a> {
    fn new(session: &'a Session, interrupts: &'a mut Interrupts) -> Result<Self> {
        Ok(Self {
            session,
            interrupts,
            tag: request_id()?.chars().take(TAG_CHARS).collect(),
        })
    }

    /// Creates the volumes and the CD, and returns the VM that uses them.
    async fn prepare(&mut self, plan: &mut Plan) -> Result<v1::VmSpec> {
        let mut spec = plan.spec();
        for (disk, number) in plan.disks.iter_mut().zip(1..) {
            disk.size_bytes = self.create_volume(disk, number, &plan.pool).await?;
        }
        if let Some(cd) = &plan.cdrom {
            spec.cdrom = format!("{}-cd-{}.iso", plan.name, self.tag);
            self.upload(cd, &spec.cdrom, None).await?;
        }
        // The last chance to cancel.
        self.interrupts.during(async { Ok(()) }).await?;
        Ok(spec)
    }

    /// Returns the volume's size.
    async fn create_volume(&mut self, disk: &PlannedDisk, number: u32, pool: &str) -> Result<u64> {
        let session = self.session;
        let (mut image, mut size_bytes) = (None, disk.size_bytes);
        if let Some(source) = &disk.file {
            let name = format!("import-{}-{number}.{}", self.tag, source.ending());
            let reported = self.upload(source, &name, Some(pool)).await?;
            size_bytes = size_bytes.max(whole_mib(reported.disk_bytes));
            image = Some(name);
        }
        let new = NewVolume {
            name: disk.volume.clone(),
            pool: Some(pool.to_owned()),
            size_bytes: Some(size_bytes),
            image: image.clone(),
            export: None,
            team: None,
        };
        let created = VolumeView::from(session.client.ask::<rpc::CreateVolume>(new.into()).await?);
        if created.state == VolumeState::Importing {
            let filled = volume::imported(session, &created, Deadline::never());
            let named = |failure: CliError| match failure.exit {
                Exit::Failed => failure.followed_by(&format!("volume {} was not imported", created.name)),
                _ => failure,
            };
            self.interrupts.during(filled).await.map_err(named)?;
        }
        // At once, so that the hosts need space for only one disk. After a failure, the operation's cleanup tries again.
        if let Some(image) = image {
            let _ = image::delete(session, &image).await;
        }
        Ok(size_bytes)
    }

    /// Uploads a file, and waits until a host with `pool` has found it usable.
    async fn upload(&mut self, source: &Source, name: &str, pool: Option<&str>) -> Result<v1::Image> {
        let (session, file) = (self.session, source.member.name.escape_debug().to_string());
        let hosts = image::upload(session, name, source.open()?, self.interrupts).await?;
        let ask = async || {
            let mut all = session.client.hosts(RetryPolicy::default()).await?;
            all.retain(|host| host.is_reachable());
            let mut specs: Vec<v1::HostSpec> = all.into_iter().filter_map(|host| host.spec).collect();
            specs.retain(|host| pool.is_none_or(|pool| host.pools.iter().any(|has| has == pool)));
            usable_image(&specs, &hosts, name).map_err(|failure| CliError {
                message: format!("{file} cannot be used: {}", failure.message),
                ..failure
            })
        };
        let status = |image: &Option<v1::Image>| match image {
            Some(_) => WaitStatus::Done,
            None => WaitStatus::Pending(String::new()),
        };
        let wait = Wait {
            handles_interrupt: false,
            ..Wait::new(session.out, format!("a host to check {file}"), Deadline::never())
        };
        Ok(self
            .interrupts
            .during(wait.until(ask, status))
            .await?
            .unwrap_or_default())
    }
}

/// The image as the first of these hosts reports it that can use it; `None` while one still checks it.
fn usable_image(
    hosts: &[v1::HostSpec],
    uploads: &[v1::ImageOnHost],
    name: &str,
) -> Result<Option<v1::Image>> {
    let failed =
        |code: &str, host: &str, why: &str| CliError::new(Exit::Failed, code, format!("{host}: {why}"));
    let (mut failure, mut is_pending) = (None, false);
    for upload in uploads {
        let Some(host) = hosts.iter().find(|host| host.name == upload.host) else {
            continue;
        };
        match (
            &upload.failure,
            host.images.iter().find(|image| image.name == name),
        ) {
            (Some(why), _) => failure = failure.or(Some(failed(&why.code, &host.name, &why.message))),
            (None, Some(image)) if !image.problem.is_empty() => {
                failure = Some(failed(Code::ImageUnusable.as_str(), &host.name, &image.problem));
            }
            (None, Some(image)) if !image.blake3.is_empty() => return Ok(Some(image.clone())),
            (None, _) => is_pending = true,
        }
    }
    if is_pending {
        return Ok(None);
    }
    let message = "no suitable host is up; see `ctl host list`";
    Err(failure.unwrap_or_else(|| CliError::with_code(Exit::Refused, Code::HostDown, message)))
}
