//! Users of long-running operations: one cancels them, and one is the client of its own, which it finishes, fails or abandons.

use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::{self, OperationRecord};
use drover_proto::{ApiError, Code};
use prost::Message;
use tokio::time::sleep;

use super::choices::{Choices, restart_policy, sometimes};
use super::client::{self, Request};
use super::commands::{command_for, image_import};
use super::{ATTEMPTS, LOSSES, OPEN, new_request_id, send, teams};
use crate::checks::{self, Object, USER_SNAPSHOT};
use crate::cluster::cluster;
use crate::kernel;
use crate::kernel::random::{self, chance, one_of};

/// The methods that only these users call.
pub const METHODS: [&str; 6] = [
    "ListOperations",
    "WatchOperation",
    "CancelOperation",
    "BeginOperation",
    "RenewOperation",
    "EndOperation",
];

/// Commands that start an operation.
const STARTS: [&str; 10] = [
    "CloneVm",
    "CloneVm",
    "CreateSnapshot",
    "RestoreVm",
    "CreateVolume",
    "MoveVolume",
    "MoveVm",
    "MoveSnapshot",
    "MigrateVm",
    "DrainHost",
];

const VALIDATION: &str = "validation";

/// All operations that the cluster remembers, as the administrator sees them.
pub async fn list_operations() -> Result<Vec<OperationRecord>, ApiError> {
    list(false, None).await
}

async fn list(active: bool, token: Option<String>) -> Result<Vec<OperationRecord>, ApiError> {
    let request = Request::new(v1::ListOperationsRequest {
        active,
        ..Default::default()
    });
    let answer = client::call("ListOperations", &request.with_token(token), 1).await?;
    let listed = v1::ListOperationsResponse::decode(answer).expect("a controller has encoded it");
    Ok(listed.operations)
}

/// Cancels operations until `end`.
pub async fn keep_cancelling(end: Duration) {
    while kernel::now() < end {
        // Most operations are too short to be met by chance.
        if chance(60) {
            send(command_for(one_of(STARTS))).await;
            sleep(random::millis(0, one_of([30, 500]))).await;
        }
        cancel_one().await;
        sleep(random::millis(0, 4_000)).await;
    }
}

async fn cancel_one() -> Option<()> {
    let _open = OPEN.read().await;
    let token = || cluster().look(teams::token).filter(|_| chance(25));
    let operations = list(chance(90), token()).await.ok()?;
    let id = random::pick(&operations)?.id.clone();
    if chance(30) {
        let watch = Request::new(v1::WatchOperationRequest {
            id: id.clone(),
            ..Default::default()
        });
        client::call("WatchOperation", &watch, 1).await.ok()?;
    }
    let cancel = Request::new(v1::CancelOperationRequest {
        request_id: new_request_id(),
        id,
    });
    let cancelled = client::call("CancelOperation", &cancel.with_token(token()), ATTEMPTS).await;
    cancelled.ok().map(drop)
}

/// Begins operations until `end`, one after the other.
pub async fn keep_driving(end: Duration) {
    let mut number = 0;
    while kernel::now() < end {
        number += 1;
        if let Some(driven) = Driven::begin(number, end).await {
            driven.run().await;
        }
        sleep(random::millis(1_000, 6_000)).await;
    }
}

/// An operation whose steps are its client's calls.
struct Driven {
    id: String,
    kind: &'static str,
    number: u32,
    /// The name of its objects, which is never used again.
    name: String,
    /// [`LOSSES`] at its beginning. In a restored cluster its id may be another operation's.
    losses: u64,
    /// When its client goes away.
    end: Duration,
}

impl Driven {
    async fn begin(number: u32, end: Duration) -> Option<Self> {
        let _open = OPEN.read().await;
        let (request_id, name) = (new_request_id(), format!("t{number}"));
        let kind = one_of(["vm-import", "vm-creation", VALIDATION]);
        let request = Request::new(v1::BeginOperationRequest {
            request_id: request_id.clone(),
            kind: kind.to_owned(),
            vm: name.clone(),
            idle_timeout_ms: one_of([5_000, 8_000]),
        });
        let answer = client::call("BeginOperation", &request, ATTEMPTS).await.ok()?;
        checks::note_acknowledged(request_id, "BeginOperation");
        let record = OperationRecord::decode(answer).expect("a controller has encoded it");
        Some(Self {
            id: record.id,
            kind,
            number,
            name,
            losses: LOSSES.load(Ordering::Relaxed),
            end,
        })
    }

    /// Returns whether the call was accepted. `creates`: its object, if that must not outlive the operation unless it is used.
    async fn call(&self, method: &str, request: Request, creates: Option<(Object, String)>) -> bool {
        let _open = OPEN.read().await;
        if kernel::now() >= self.end || LOSSES.load(Ordering::Relaxed) != self.losses {
            return false;
        }
        if let Some((object, name)) = creates {
            checks::note_temporary(object, name);
        }
        client::call(method, &request, ATTEMPTS).await.is_ok()
    }

    /// Creates an object with the operation's name.
    async fn create(&self, method: &str, request: Request, object: Object) -> bool {
        let creates = Some((object, self.name.clone()));
        self.call(method, request.within(&self.id), creates).await
    }

    async fn run(&self) {
        if chance(25) {
            self.create("ImportImage", image_import(&self.name), Object::Image)
                .await;
        }
        let has_volume = chance(80) && self.create("CreateVolume", self.volume(), Object::Volume).await;
        let has_network = chance(40)
            && self
                .create("CreateNetwork", self.network(), Object::Network)
                .await;
        if self.kind == VALIDATION {
            self.create("CreateVm", self.vm(has_volume, has_network), Object::Vm)
                .await;
        }
        // Some clients are so slow that the cluster gives them up.
        for _ in 0..random::below(3) {
            sleep(random::millis(0, one_of([500, 7_000]))).await;
            let renew = Request::new(v1::RenewOperationRequest { id: self.id.clone() });
            self.call("RenewOperation", renew, None).await;
        }
        if chance(20) {
            self.take_snapshot().await;
        }
        match random::below(3) {
            0 => {
                self.finish(has_volume && chance(70), has_network && chance(70))
                    .await
            }
            1 => {
                let failure = ApiError::new(Code::Internal, "the client has failed");
                self.end_with(Some(failure.into())).await;
            }
            // It is abandoned.
            _ => {}
        }
    }

    async fn take_snapshot(&self) {
        let Some(vm) = cluster().look(|state| Choices(state).running_vm()) else {
            return;
        };
        let name = format!("{USER_SNAPSHOT}-{}", self.name);
        let request = Request::new(v1::CreateSnapshotRequest {
            request_id: new_request_id(),
            vm,
            name: name.clone(),
            ..Default::default()
        });
        let creates = Some((Object::Snapshot, name));
        self.call("CreateSnapshot", request.within(&self.id), creates)
            .await;
    }

    async fn finish(&self, with_disk: bool, with_nic: bool) {
        if self.kind == VALIDATION {
            self.end_with(None).await;
        } else {
            let request = self.vm(with_disk, with_nic).within(&self.id);
            self.call("CreateVm", request, None).await;
        }
    }

    async fn end_with(&self, failure: Option<v1::Reason>) {
        let request = Request::new(v1::EndOperationRequest {
            request_id: new_request_id(),
            id: self.id.clone(),
            failure,
        });
        self.call("EndOperation", request, None).await;
    }

    fn volume(&self) -> Request {
        let image = sometimes(30, "base".to_owned());
        Request::new(v1::CreateVolumeRequest {
            request_id: new_request_id(),
            volume: Some(v1::Volume {
                name: self.name.clone(),
                size_bytes: if image.is_empty() { 64 << 20 } else { 0 },
                image,
                ..Default::default()
            }),
        })
    }

    fn network(&self) -> Request {
        let vni = 100 + self.number;
        Request::new(v1::CreateNetworkRequest {
            request_id: new_request_id(),
            network: Some(v1::Network {
                name: self.name.clone(),
                kind: v1::NetworkKind::Vxlan.into(),
                vni,
                subnet: format!("10.{vni}.0.0/24"),
                ..Default::default()
            }),
            no_isolate: false,
        })
    }

    fn vm(&self, with_disk: bool, with_nic: bool) -> Request {
        let disk = with_disk.then(|| v1::VmDisk {
            volume: self.name.clone(),
            ..Default::default()
        });
        let nic = with_nic.then(|| v1::VmNic {
            network: self.name.clone(),
            ..Default::default()
        });
        Request::new(v1::CreateVmRequest {
            request_id: new_request_id(),
            spec: Some(v1::VmSpec {
                name: self.name.clone(),
                vcpus: 1,
                memory_mib: 128,
                kernel: "probe".to_owned(),
                restart: restart_policy(),
                disks: disk.into_iter().collect(),
                nics: nic.into_iter().collect(),
                ..Default::default()
            }),
            start: chance(80),
        })
    }
}
