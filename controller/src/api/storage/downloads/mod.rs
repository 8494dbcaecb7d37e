//! CDs from URLs. The controller that gets the request downloads the file into the image library, and inserts it.
//!
//! ```text
//!   allowed? ── may the caller change this CD? ── import to all hosts ── hosts report it ── UpdateVm, in the caller's name
//! ```
//!
//! The import is made in the controller's name: an administrator has allowed the URL, and the caller may have a role for
//! one VM only. Each download gets a new name, because the file at a URL changes. It is removed with its CD, or by `cleanup`.
//!
//! `import` downloads an image that stays in the library.

mod allowed;
mod cleanup;
mod fetch;
mod import;

use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{
    DeleteImageRequest, GetVmRequest, HostSpec, ImportImageRequest, ImportImageResponse, UpdateVmRequest, Vm,
    VmSpec,
};
use drover_proto::{ApiError, Code, rpc};
use drover_state::limits::URL_BYTES_MAX;
use drover_state::{Revised, State, download_name, image_on, is_download, occupies};
use tokio::time::timeout;
use tonic::Status;
use url::Url;

pub use self::allowed::{MediaConfig, UrlPrefix};
use self::fetch::Fetcher;
pub(crate) use self::import::UrlImport;
use super::images::{self, announce_import};
use crate::api::calls::actions::to_the_end;
use crate::api::calls::turns::{NamedLocks, Turns};
use crate::api::{Api, Caller};

/// Maximum concurrent downloads per controller; others wait. The remaining import slots are left for users' imports.
const AT_ONCE_MAX: usize = 2;
/// How long a download waits for a free slot.
const TURN_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum downloaded images per host. An agent reports at most 1,024 images, and other images must still fit.
const IMAGES_MAX: usize = 256;
/// How long the hosts may take to report a new image.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Downloads {
    fetcher: Fetcher,
    turns: Turns,
    /// One lock per caller. A slow download may take days, so each caller gets only one download slot.
    callers: NamedLocks,
    /// One lock per VM UUID. A retry after a client timeout waits for the original request.
    locks: NamedLocks,
}

fn fault(status: Status) -> ApiError {
    ApiError::from(&status)
}

impl Downloads {
    /// # Errors
    /// The CA file cannot be used.
    pub(crate) fn new(config: MediaConfig) -> anyhow::Result<Self> {
        Ok(Self {
            fetcher: Fetcher::new(config)?,
            turns: Turns::new(AT_ONCE_MAX),
            callers: NamedLocks::default(),
            locks: NamedLocks::default(),
        })
    }

    fn is_running(&self, uuid: &str) -> bool {
        self.locks.of(uuid).try_lock().is_err()
    }
}

impl Api {
    /// Inserts an image of the library, or ejects the CD if `image` is empty.
    pub(crate) async fn change_cd(
        &self,
        downloads: &Downloads,
        caller: &Caller,
        vm: &str,
        image: &str,
    ) -> Result<(), ApiError> {
        let before = self.spec_for_cd_change(caller, vm).await?;
        // Reject the change, or the running download would later insert its CD into the emptied drive.
        if downloads.is_running(&before.uuid) {
            let message = format!("a CD for {vm} is being downloaded; try again when it is inserted");
            return Err(ApiError::new(Code::DeviceBusy, message));
        }
        self.store_cd(caller.clone(), &before, image, "").await
    }

    /// Downloads an image and inserts it, even if the caller disconnects meanwhile.
    pub(crate) async fn insert_from_url(
        &self,
        downloads: &Arc<Downloads>,
        caller: &Caller,
        vm: &str,
        url: &str,
    ) -> Result<(), ApiError> {
        let asked = self.spec_for_cd_change(caller, vm).await?;
        let allowed = downloads.fetcher.config.allow(url, None)?;
        let guard = downloads.locks.of(&asked.uuid).lock_owned().await;
        // Store the URL as given if possible, because clients compare it with the text that they sent.
        let is_printable = url.len() <= URL_BYTES_MAX && url.bytes().all(|byte| byte.is_ascii_graphic());
        let url = if is_printable { url } else { allowed.as_str() }.to_owned();
        let now = self.spec_for_cd_change(caller, vm).await?;
        if now.cdrom_url == url {
            return Ok(());
        }
        self.shared.consensus.read(|state| check_download(state, vm))?;
        let before = VmSpec {
            uuid: asked.uuid,
            ..now
        };
        let (api, downloads, caller) = (self.clone(), downloads.clone(), caller.clone());
        to_the_end(async move {
            let _guard = guard;
            let name = download_name(&api.new_request_id());
            let inserted = async {
                api.download(&downloads, &caller, allowed, &name).await?;
                api.insert_download(caller, &before, &name, &url).await
            }
            .await;
            if let Err(fault) = &inserted {
                tracing::info!(vm = before.name, %fault, "a CD was not inserted");
                api.remove_download(&name).await;
            }
            inserted
        })
        .await
    }

    /// The VM's specification, if the caller may change its CD.
    async fn spec_for_cd_change(&self, caller: &Caller, vm: &str) -> Result<VmSpec, ApiError> {
        let get = GetVmRequest {
            name: vm.to_owned(),
            ..GetVmRequest::default()
        };
        let found = self.get_vm(caller.clone().request(get)).await.map_err(fault)?;
        self.shared
            .admit::<rpc::UpdateVm>(caller, &cd_change(vm, "", ""))?;
        drover_proto::boot::check_supported(self.shared.consensus.read(State::feature_level))?;
        Ok(found.into_inner().spec.unwrap_or_default())
    }

    async fn download(
        &self,
        downloads: &Downloads,
        caller: &Caller,
        url: Url,
        name: &str,
    ) -> Result<(), ApiError> {
        let turn = async {
            let caller = caller.audit_name();
            let own = downloads.callers.of(&caller).lock_owned().await;
            (own, downloads.turns.take(&caller).await)
        };
        let _turn = timeout(TURN_TIMEOUT, turn).await.map_err(|_| {
            let message = format!(
                "other downloads have been running for {} s; try again",
                TURN_TIMEOUT.as_secs()
            );
            ApiError::new(Code::TooManyAttempts, message)
        })?;
        let first = ImportImageRequest {
            name: name.to_owned(),
            ..ImportImageRequest::default()
        };
        announce_import(self, caller, name).await?;
        let messages = downloads.fetcher.open(url, first).await?;
        let imported = images::import(self, self.own_caller().request(messages)).await;
        self.await_image(name, imported.map_err(fault)?.into_inner())
            .await
    }

    /// Waits until the hosts report the image with its digest, which a migration compares.
    async fn await_image(&self, name: &str, imported: ImportImageResponse) -> Result<(), ApiError> {
        // Every host must store the image: the VM could not fail over to a host without it.
        if let Some((host, why)) = imported
            .hosts
            .iter()
            .find_map(|on| Some((&on.host, on.failure.as_ref()?)))
        {
            let message = format!("{host} has not stored the image: {}", why.message);
            let fault = ApiError::new(Code::ImageUnusable, message);
            // The host has refused the file itself, so the caller's URL is wrong.
            let is_refused = why.code == Code::ImageUnusable.as_str();
            return Err(if is_refused { fault.field("cdrom") } else { fault });
        }
        let is_reported = |state: &State| {
            let mut hosts = imported.hosts.iter().filter_map(|on| state.host(&on.host));
            hosts.all(|host| {
                image_on(host, name)
                    .is_some_and(|image| !image.blake3.is_empty() || !image.problem.is_empty())
            })
        };
        // Ignore a timeout. `UpdateVm` fails if the VM's own host has not reported the image.
        self.shared
            .consensus
            .wait_until(REPORT_TIMEOUT, is_reported)
            .await;
        Ok(())
    }

    /// Inserts the image unless the VM was replaced, or its CD changed, since `before`.
    async fn insert_download(
        &self,
        caller: Caller,
        before: &VmSpec,
        name: &str,
        url: &str,
    ) -> Result<(), ApiError> {
        let now = self.spec_for_cd_change(&caller, &before.name).await?;
        if (&now.uuid, now.cdrom_revision) != (&before.uuid, before.cdrom_revision) {
            let message = format!(
                "{} or its CD was changed during the download; insert it again",
                now.name
            );
            return Err(ApiError::new(Code::DeviceBusy, message));
        }
        let if_match = Some(now.revision());
        self.store_cd(Caller { if_match, ..caller }, &now, name, url)
            .await
    }

    async fn store_cd(
        &self,
        caller: Caller,
        before: &VmSpec,
        image: &str,
        url: &str,
    ) -> Result<(), ApiError> {
        let change = caller.request(cd_change(&before.name, image, url));
        self.update_vm(change).await.map_err(fault)?;
        if is_download(&before.cdrom) && before.cdrom != image {
            let (api, name) = (self.clone(), before.cdrom.clone());
            tokio::spawn(async move { api.remove_download(&name).await });
        }
        Ok(())
    }

    /// Deletes a downloaded image. The leader rejects the deletion while a VM or snapshot uses the image.
    async fn remove_download(&self, name: &str) {
        let request = DeleteImageRequest {
            name: name.to_owned(),
            request_id: String::new(),
        };
        if let Err(status) = self.delete_image(self.own_caller().request(request)).await {
            tracing::debug!(
                image = name,
                error = status.message(),
                "a download was not removed"
            );
        }
    }
}

/// Rejects a download if the running VM has no CD drive, or the limit of downloaded images is reached.
fn check_download(state: &State, name: &str) -> Result<(), ApiError> {
    let has_drive = |vm: &Vm| vm.spec.as_ref().is_some_and(|spec| spec.cd_drive);
    if state.vm(name).is_some_and(|vm| occupies(vm) && !has_drive(vm)) {
        let message =
            format!("{name} has no CD-ROM drive: switch it off and insert the CD then, which adds a drive");
        return Err(ApiError::new(Code::DeviceMissing, message));
    }
    let count = |host: &HostSpec| {
        host.images
            .iter()
            .filter(|image| is_download(&image.name))
            .count()
    };
    if state
        .hosts()
        .flat_map(|host| &host.spec)
        .any(|host| count(host) >= IMAGES_MAX)
    {
        let message = format!("the cluster has {IMAGES_MAX} downloaded CDs, the maximum: eject some first");
        return Err(ApiError::new(Code::DeviceBusy, message));
    }
    Ok(())
}

fn cd_change(vm: &str, image: &str, url: &str) -> UpdateVmRequest {
    UpdateVmRequest {
        vm: vm.to_owned(),
        cdrom: Some(image.to_owned()),
        cdrom_url: url.to_owned(),
        ..UpdateVmRequest::default()
    }
}
