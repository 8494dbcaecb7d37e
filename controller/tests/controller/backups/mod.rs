//! Tests backups through the controller's API, with an in-process fake store.

mod listings;
mod stores;

use std::sync::{Arc, Mutex};

use drover_controller::backup_workers::BackupWorkers;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{self, JobUpdate, OperationState, WorkerRequest, WorkerResult, backup_job, job};
use drover_proto::{ApiError, Code, backup_file};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use futures_util::future::BoxFuture;

use crate::observe::metrics;
use crate::support::callers::{WAIT_MS, agent, create, fault, host_spec, user};
use crate::support::{Cluster, patient, soon, until};

#[derive(Default)]
struct Contents {
    /// The password of the store's key-check repository.
    password: Option<String>,
    backups: Vec<v1::BackupSource>,
    files: Vec<Vec<u8>>,
    /// Number of attempts to save a file in the store named `hung`. They never complete.
    hung_saves: usize,
    /// The result of testing the store.
    findings: Vec<v1::StoreFinding>,
    /// Number of repositories that were listed, and the number beyond which a listing fails.
    listed: usize,
    listed_max: Option<usize>,
    /// The result of maintenance jobs.
    health: Option<v1::BackupHealth>,
}

impl Contents {
    fn open(&mut self, key_check: Option<v1::RepositoryAccess>, create: bool) -> Result<(), ApiError> {
        let password = key_check.unwrap().password;
        if self.password.is_none() && !create {
            return Err(ApiError::new(Code::StoreRefused, "no key check"));
        }
        if *self.password.get_or_insert_with(|| password.clone()) != password {
            return Err(ApiError::new(Code::WrongRecoveryKey, "another key"));
        }
        Ok(())
    }

    fn list(&mut self, list: &v1::WorkerList) -> Result<WorkerResult, ApiError> {
        if self
            .listed_max
            .is_some_and(|max| self.listed + list.repositories.len() > max)
        {
            return Err(ApiError::new(Code::StoreUnreachable, "timeout"));
        }
        self.listed += list.repositories.len();
        let mut result = WorkerResult::default();
        for source in self.backups.iter().rev() {
            let backup = source.backup.clone().unwrap();
            if ["", "latest", backup.id.as_str()].contains(&list.with_vm.as_str())
                && list
                    .repositories
                    .iter()
                    .any(|asked| asked.folder.ends_with(&backup.uuid))
            {
                result.backups.push(backup);
                result.vm = result.vm.or(source.vm.clone());
            }
        }
        Ok(result)
    }
}

#[derive(Default)]
struct Store(Mutex<Contents>);

impl Store {
    fn serve(&self, work: Work, input: Vec<u8>) -> Result<WorkerResult, ApiError> {
        let (mut contents, mut result) = (self.0.lock().unwrap(), WorkerResult::default());
        match work {
            Work::OpenStore(open) => {
                contents.open(open.key_check, open.create)?;
                let backups = contents.backups.iter().flat_map(|source| &source.backup);
                result.uuids = backups.map(|backup| backup.uuid.clone()).collect();
            }
            Work::CheckStore(check) => {
                contents.open(check.key_check, check.create)?;
                result.findings.clone_from(&contents.findings);
            }
            Work::List(list) => return contents.list(&list),
            Work::SaveFile(_) => contents.files.push(input),
            // The fake undelete takes three calls, and reports a failed file in the first. `files` counts the calls.
            Work::Undelete(work) => {
                let mut cursor = work.cursor.unwrap_or_else(|| v1::UndeleteCursor {
                    after: String::new(),
                    failure: Some(ApiError::new(Code::StoreRefused, "denied").into()),
                });
                cursor.after.push('a');
                let files = cursor.after.len() as u64;
                result.undeleted = Some(v1::UndeleteBackupStoreResponse {
                    files,
                    incomplete: files < 3,
                });
                result.undelete_cursor = Some(cursor);
            }
            _ => {}
        }
        Ok(result)
    }
}

impl BackupWorkers for Store {
    fn run(&self, request: WorkerRequest, input: Vec<u8>) -> BoxFuture<'_, Result<WorkerResult, ApiError>> {
        let store = request.store.as_ref().and_then(|access| access.store.as_ref());
        if store.is_some_and(|store| store.name == "hung") && matches!(request.work, Some(Work::SaveFile(_)))
        {
            self.0.lock().unwrap().hung_saves += 1;
            return Box::pin(std::future::pending());
        }
        Box::pin(std::future::ready(self.serve(request.work.unwrap(), input)))
    }
}

fn add_store(key_digit: &str, cluster_backup_minutes: u32) -> v1::AddBackupStoreRequest {
    v1::AddBackupStoreRequest {
        store: Some(v1::BackupStore {
            name: "far".into(),
            url: "/nonexistent".into(),
            cluster_backup_minutes,
            ..Default::default()
        }),
        recovery_key: key_digit.repeat(64),
        ..Default::default()
    }
}

/// Starts one controller that uses `store`, and registers host1.
async fn cluster_with(store: &Arc<Store>) -> Cluster {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.set_backup_workers(0, store.clone());
    let level = || cluster.node(0).read(State::feature_level);
    until("all features", || (level() == FEATURE_LEVEL).then_some(())).await;
    register_host1(&cluster, false).await;
    cluster
}

async fn register_host1(cluster: &Cluster, supports_backup_options: bool) {
    let request = v1::RegisterHostRequest {
        spec: Some(v1::HostSpec {
            supports_backups: true,
            supports_backup_options,
            ..host_spec("host1", "127.0.0.1:1")
        }),
        ..Default::default()
    };
    agent(cluster, 0, "host1").register_host(request).await.unwrap();
}

/// Does the next backup job of host1.
async fn do_job(cluster: &Cluster, store: &Store) {
    let mut host1 = agent(cluster, 0, "host1");
    let mut watch = v1::WatchDesiredRequest {
        host: "host1".into(),
        wait_ms: WAIT_MS,
        ..Default::default()
    };
    let next = soon("a job", async {
        loop {
            let mut desired = host1.watch_desired(watch.clone()).await.unwrap().into_inner();
            if let Some(job) = desired.jobs.pop() {
                return job;
            }
            watch.seen_revision = desired.revision;
        }
    });
    let next = next.await;
    let mut result = v1::BackupJobResult::default();
    if let Some(job::Work::Backup(job)) = next.work
        && let Some(backup_job::Work::Take(take)) = job.work
    {
        let spec = take.vm.clone().unwrap().spec.unwrap();
        result.backup = Some(v1::VmBackup {
            id: "0000cafe".into(),
            vm: spec.name,
            uuid: spec.uuid,
            policy: take.policy,
            time_ms: take.time_ms,
            ..Default::default()
        });
        store.0.lock().unwrap().backups.push(v1::BackupSource {
            backup: result.backup.clone(),
            vm: take.vm,
        });
    } else {
        result.health.clone_from(&store.0.lock().unwrap().health);
    }
    let report = v1::ReportJobRequest {
        host: "host1".into(),
        id: next.id,
        update: JobUpdate::Done.into(),
        backup: Some(result),
        ..Default::default()
    };
    assert!(host1.report_job(report).await.unwrap().into_inner().current);
}

async fn back_up_web(cluster: &Cluster, store: &Store) {
    let request = v1::CreateVmBackupRequest {
        vm: "web".into(),
        ..Default::default()
    };
    user(cluster, 0).create_vm_backup(request).await.unwrap();
    do_job(cluster, store).await;
}

/// Starts a cluster whose stopped VM "web" has a backup in the store "far".
async fn backed_up() -> (Cluster, Arc<Store>) {
    let store = Arc::new(Store::default());
    let cluster = cluster_with(&store).await;
    user(&cluster, 0)
        .add_backup_store(add_store("a", 0))
        .await
        .unwrap();
    create_stopped(&cluster, "web").await;
    back_up_web(&cluster, &store).await;
    (cluster, store)
}

/// Waits until a VM has a backup status that `is_reached` accepts.
async fn until_status(cluster: &Cluster, what: &str, is_reached: impl Fn(&v1::BackupStatus) -> bool) {
    let statuses = || cluster.node(0).read(|state| state.backup_statuses(|_, _| true));
    until(what, || statuses().iter().any(&is_reached).then_some(())).await;
}

async fn until_problem(cluster: &Cluster, kind: &str) {
    until_status(cluster, kind, |status| {
        status.problems.iter().any(|problem| problem.kind == kind)
    })
    .await;
}

async fn assert_gauge(cluster: &Cluster, name: &str, value: u64) {
    let text = metrics(cluster, 0).await;
    assert!(
        text.contains(&format!("drover_backup_{name}{{store=\"far\"}} {value}")),
        "{name}: {text}"
    );
}

async fn create_stopped(cluster: &Cluster, name: &str) -> v1::Vm {
    let request = v1::CreateVmRequest {
        start: false,
        ..create(name)
    };
    user(cluster, 0).create_vm(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_restores_a_vm_by_its_name_with_only_the_store_and_the_key() {
    let store = Arc::new(Store::default());
    let (old, new) = tokio::join!(cluster_with(&store), cluster_with(&store));
    user(&old, 0).add_backup_store(add_store("a", 0)).await.unwrap();
    let vm = create_stopped(&old, "web").await;
    back_up_web(&old, &store).await;

    let mut admin = user(&new, 0);
    let refused = admin.add_backup_store(add_store("b", 0)).await;
    assert_eq!(fault(refused).code, Code::WrongRecoveryKey);
    admin.add_backup_store(add_store("A", 0)).await.unwrap();
    let listed = admin.list_vm_backups(v1::ListVmBackupsRequest::default()).await;
    let backup = listed.unwrap().into_inner().backups.remove(0);
    assert_eq!((&*backup.vm, &*backup.store), ("web", "far"));

    let restore = v1::RestoreVmBackupRequest {
        request_id: "restore".into(),
        vm: "web".into(),
        backup: "latest".into(),
        ..Default::default()
    };
    let begun = admin
        .restore_vm_backup(restore.clone())
        .await
        .unwrap()
        .into_inner();
    do_job(&new, &store).await;
    store.0.lock().unwrap().backups.clear();
    let repeated = admin.restore_vm_backup(restore).await.unwrap().into_inner();
    assert_eq!(
        (repeated.state(), repeated.id),
        (OperationState::Succeeded, begun.id)
    );
    let restored = new.node(0).read(|state| state.vm("web").cloned()).unwrap();
    assert_eq!(restored.spec.unwrap().uuid, vm.spec.unwrap().uuid);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_backs_up_the_cluster_state_and_starts_a_policy_run() {
    let store = Arc::new(Store::default());
    let cluster = cluster_with(&store).await;
    let mut admin = user(&cluster, 0);
    create_stopped(&cluster, "web").await;
    admin.add_backup_store(add_store("a", 60)).await.unwrap();
    let is_saved = |state: &State| state.backup_stores().all(|store| store.cluster_backup_ms > 0);
    until("the cluster's backup", || {
        cluster.node(0).read(is_saved).then_some(())
    })
    .await;
    let file = store.0.lock().unwrap().files.remove(0);
    let saved = State::decode(&backup_file::decode(&file).unwrap().state).unwrap();
    assert!(saved.vm("web").is_some());

    let policy = |time_zone: &str| v1::SetBackupPolicyRequest {
        policy: Some(v1::BackupPolicy {
            name: "nightly".into(),
            times: vec!["02:00".into()],
            time_zone: time_zone.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    for zone in ["Mars/Olympus", "Etc/Unknown"] {
        let refused = admin.set_backup_policy(policy(zone)).await;
        assert_eq!(fault(refused).field, "policy.time_zone");
    }
    let nightly = admin
        .set_backup_policy(policy("Europe/Berlin"))
        .await
        .unwrap()
        .into_inner();
    assert!(nightly.next_run_ms > nightly.created_ms);

    // The test proposes the run itself, because the scheduled time is hours away.
    let run = v1::AdvanceBackupPolicy {
        name: nightly.name,
        since_ms: nightly.created_ms,
        to_ms: nightly.next_run_ms,
        runs: true,
    };
    let command = v1::Command {
        kind: Some(v1::command::Kind::AdvanceBackupPolicy(run)),
        ..Default::default()
    };
    assert_eq!(cluster.propose(command).await.error, None);
    do_job(&cluster, &store).await;
    let statuses = admin
        .list_backup_status(v1::ListBackupStatusRequest::default())
        .await;
    let status = statuses.unwrap().into_inner().statuses.remove(0);
    assert_eq!(status.last_good.unwrap().policy, "nightly");
    assert_gauge(&cluster, "vms", 1).await;
    assert_gauge(&cluster, "overdue_vms", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_store_does_not_delay_the_cluster_backup_to_another_store() {
    let store = Arc::new(Store::default());
    let cluster = cluster_with(&store).await;
    let mut admin = user(&cluster, 0);
    let mut hung = add_store("a", 60);
    let settings = hung.store.as_mut().unwrap();
    (settings.name, settings.url) = ("hung".into(), "/nonexistent-hung".into());
    admin.add_backup_store(hung).await.unwrap();
    let hung_saves = || store.0.lock().unwrap().hung_saves;
    until("the hung attempt", || (hung_saves() > 0).then_some(())).await;

    admin.add_backup_store(add_store("a", 60)).await.unwrap();
    let is_saved = |state: &State| state.backup_stores().any(|store| store.cluster_backup_ms > 0);
    until("the cluster's backup", || {
        cluster.node(0).read(is_saved).then_some(())
    })
    .await;
    assert_eq!(hung_saves(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_key_is_exported_with_an_audit_record() {
    let cluster = cluster_with(&Arc::default()).await;
    let (mut admin, add) = (user(&cluster, 0), add_store("a", 0));
    admin.add_backup_store(add.clone()).await.unwrap();
    let of = |name: &str| v1::ExportRecoveryKeyRequest { name: name.into() };
    assert_eq!(fault(admin.export_recovery_key(of("near")).await).field, "name");
    let exported = admin.export_recovery_key(of("far")).await.unwrap();
    assert_eq!(exported.into_inner().key, add.recovery_key);
    let audit = admin.list_audit(v1::ListAuditRequest::default()).await;
    let mut records = audit.unwrap().into_inner().records;
    assert!(!format!("{records:?}").contains(&add.recovery_key));
    records.retain(|record| record.action == "ExportRecoveryKey");
    assert_eq!(
        Vec::from_iter(records.iter().map(|record| &*record.subject)),
        ["backup-store/far"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn undelete_resumes_with_same_settings_and_reports_failures_last() {
    let cluster = cluster_with(&Arc::default()).await;
    let mut add = add_store("a", 0);
    user(&cluster, 0).add_backup_store(add.clone()).await.unwrap();
    let undelete = async || {
        let request = v1::UndeleteBackupStoreRequest { name: "far".into() };
        user(&cluster, 0).undelete_backup_store(request).await
    };
    for call in [1, 2] {
        assert_eq!(undelete().await.unwrap().into_inner().files, call);
    }
    let failure = fault(undelete().await);
    assert_eq!(failure.code, Code::StoreRefused);
    assert!(
        failure.message.contains("all other files were tried"),
        "{failure}"
    );
    assert_eq!(undelete().await.unwrap().into_inner().files, 1);

    add.replace = true;
    add.store.as_mut().unwrap().url = "/nonexistent/moved".into();
    user(&cluster, 0).add_backup_store(add).await.unwrap();
    assert_eq!(undelete().await.unwrap().into_inner().files, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_vm_is_backed_up_after_a_cluster_shutdown() {
    let (cluster, store) = backed_up().await;
    user(&cluster, 0)
        .shutdown_cluster(v1::ShutdownClusterRequest::default())
        .await
        .unwrap();
    back_up_web(&cluster, &store).await;
    assert_eq!(store.0.lock().unwrap().backups.len(), 2);
}
