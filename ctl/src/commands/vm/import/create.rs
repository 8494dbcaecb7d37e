//! Creates the images, the volumes and the VM of an import, and removes what is not needed in the end.
//!
//! A signal cancels uploads and waits, but no call that creates something: its answer says whether the object is this
//! import's own. Images have random names, so they always are. If the answer is lost, the error says that the object may
//! exist. A look-up could not tell: the request may still be on its way.

use drover_proto::{Code, rpc, v1};
use drover_views::requests::NewVolume;
use drover_views::{VmView, VolumeState, VolumeView};

use super::plan::{Plan, PlannedDisk, Source, whole_mib};
use crate::client::{RetryPolicy, request_id};
use crate::commands::{Session, image, volume};
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::wait::{Deadline, Wait, WaitStatus};

/// Hexadecimal digits that make the name of an image unique.
const TAG_CHARS: usize = 12;

/// An import, with what it must remove if it fails.
struct Creation<'a> {
    session: &'a Session,
    interrupts: &'a mut Interrupts,
    tag: String,
    images: Vec<String>,
    volumes: Vec<VolumeView>,
}

/// Creates the VM, stopped, and enters the volumes' sizes into the plan. A failure leaves nothing but what its message names.
pub async fn create(session: &Session, plan: &mut Plan, interrupts: &mut Interrupts) -> Result<VmView> {
    let mut creation = Creation {
        session,
        interrupts,
        tag: request_id()?.chars().take(TAG_CHARS).collect(),
        images: Vec::new(),
        volumes: Vec::new(),
    };
    let created = creation.create_vm(plan).await;
    let left = creation.remove_all().await;
    if left.is_empty() {
        return created;
    }
    let remedy = format!("could not clean up; run `{}`", left.join("`, `"));
    match created {
        Ok(vm) => {
            session.out.note(&format!("warning: {remedy}"));
            plan.warnings.push(remedy);
            Ok(vm)
        }
        Err(failure) => Err(failure.followed_by(&remedy)),
    }
}

impl Creation<'_> {
    async fn create_vm(&mut self, plan: &mut Plan) -> Result<VmView> {
        let mut spec = plan.spec();
        for disk in &mut plan.disks {
            disk.size_bytes = self.create_volume(disk, &plan.pool).await?;
        }
        if let Some(cd) = &plan.cdrom {
            spec.cdrom = format!("{}-cd-{}.iso", plan.name, self.tag);
            self.upload(cd, &spec.cdrom, None).await?;
        }
        // The last chance to cancel.
        self.interrupts.during(async { Ok(()) }).await?;
        let cd = spec.cdrom.clone();
        let request = v1::CreateVmRequest {
            request_id: String::new(),
            spec: Some(spec),
            start: false,
        };
        let created = match self.session.client.ask::<rpc::CreateVm>(request).await {
            Err(failure) if !failure.is_unanswered() => return Err(failure),
            created => created,
        };
        // The VM exists or may exist, so its volumes and its CD stay.
        let volumes = self
            .volumes
            .drain(..)
            .map(|volume| format!("ctl volume delete {}", volume.name));
        let mut undo: Vec<String> = volumes.collect();
        self.images.retain(|image| *image != cd);
        undo.extend(plan.cdrom.is_some().then(|| format!("ctl image delete {cd}")));
        created.map(VmView::from).map_err(|failure| {
            let failure = failure.followed_by(&format!("VM {} may exist, see `ctl vm list`", plan.name));
            match undo.is_empty() {
                true => failure,
                false => failure.followed_by(&format!("only if it does not, run `{}`", undo.join("`, `"))),
            }
        })
    }

    /// Returns the volume's size.
    async fn create_volume(&mut self, disk: &PlannedDisk, pool: &str) -> Result<u64> {
        let session = self.session;
        let (mut image, mut size_bytes) = (None, disk.size_bytes);
        if let Some(source) = &disk.file {
            let name = format!(
                "import-{}-{}.{}",
                self.tag,
                self.volumes.len() + 1,
                source.ending()
            );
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
        };
        let created = session.client.ask::<rpc::CreateVolume>(new.into()).await;
        let created =
            VolumeView::from(created.map_err(|failure| possibly_left(failure, "volume", &disk.volume))?);
        self.volumes.push(created.clone());
        if created.state == VolumeState::Importing {
            let filled = volume::imported(session, &created, Deadline::never());
            self.interrupts.during(filled).await?;
        }
        // At once, so that the hosts need space for only one disk. A failure is retried at the end.
        if let Some(image) = image
            && remove_image(session, &image).await
        {
            self.images.retain(|other| *other != image);
        }
        Ok(size_bytes)
    }

    /// Uploads a file, and waits until a host with `pool` has found it usable.
    async fn upload(&mut self, source: &Source, name: &str, pool: Option<&str>) -> Result<v1::Image> {
        let (session, file) = (self.session, source.member.name.escape_debug().to_string());
        self.images.push(name.to_owned());
        let hosts = image::upload(session, name, source.open()?, self.interrupts).await;
        if matches!(&hosts, Err(failure) if failure.code == Code::Denied.as_str()) {
            // Nothing was stored, and this user may not delete an image either.
            self.images.pop();
        }
        // After a lost answer, the hosts may store the image later than the clean-up looks for it.
        let hosts = hosts.map_err(|failure| possibly_left(failure, "image", name))?;
        let ask = async || {
            let mut all = session.client.hosts(RetryPolicy::default()).await?;
            all.retain(|host| host.state() == v1::HostState::Up);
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

    /// Returns the commands that remove what is left.
    async fn remove_all(self) -> Vec<String> {
        let mut left = Vec::new();
        // Volumes first, because an image cannot be deleted while it is being imported.
        for created in &self.volumes {
            if remove_volume(self.session, created).await.is_err() {
                left.push(format!("ctl volume delete {}", created.name));
            }
        }
        for image in &self.images {
            if !remove_image(self.session, image).await {
                left.push(format!("ctl image delete {image}"));
            }
        }
        left
    }
}

/// Names the volume or image that a call without an answer may have created.
fn possibly_left(failure: CliError, kind: &str, name: &str) -> CliError {
    if !failure.is_unanswered() {
        return failure;
    }
    failure.followed_by(&format!(
        "{kind} {name} may be left; if `ctl {kind} list` shows it, run `ctl {kind} delete {name}`"
    ))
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
    Err(failure.unwrap_or_else(|| CliError::new(Exit::Refused, Code::HostDown.as_str(), message)))
}

/// Deletes the volume unless it is gone or another one has its name by now.
async fn remove_volume(session: &Session, created: &VolumeView) -> Result<()> {
    let is_it = |volume: &v1::Volume| volume.name == created.name && volume.created_ms == created.created_ms;
    if session.client.volumes().await?.iter().any(is_it) {
        volume::delete(session, &created.name, true).await?;
    }
    Ok(())
}

/// Returns whether no host has the image any more.
async fn remove_image(session: &Session, name: &str) -> bool {
    match image::delete(session, name).await {
        Ok(view) => view.failures().is_empty(),
        Err(failure) => failure.code == Code::ImageNotFound.as_str(),
    }
}
