//! The leader tests a store before it accepts its settings, and watches it afterwards.

use drover_proto::backups::problem;
use drover_proto::v1::CheckResult;

use super::*;
use crate::api::serve_console;
use crate::support::callers::register;

fn finding(code: Code, is_fatal: bool) -> v1::StoreFinding {
    v1::StoreFinding {
        check: "write".into(),
        problem: Some(ApiError::new(code, "the cause").into()),
        is_fatal,
    }
}

fn add_s3_store(object_lock_days: u32, region: &str) -> v1::AddBackupStoreRequest {
    let mut request = add_store("a", 0);
    let settings = request.store.as_mut().unwrap();
    (settings.url, settings.object_lock_days) = ("s3:nas.invalid/vms".into(), object_lock_days);
    request.credentials = Some(v1::BackupCredentials {
        user: "ada".into(),
        secret: "hush".into(),
        region: region.into(),
    });
    request
}

async fn check(cluster: &Cluster, host: &str) -> v1::HostChecks {
    let request = v1::CheckBackupStoreRequest {
        name: "far".into(),
        host: host.into(),
    };
    user(cluster, 0)
        .check_backup_store(request)
        .await
        .unwrap()
        .into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_not_created_if_it_must_exist_or_is_read_only() {
    let cluster = cluster_with(&Arc::default()).await;
    let (mut existing, mut read_only) = (add_store("a", 0), add_store("a", 0));
    existing.must_exist = true;
    read_only.store.as_mut().unwrap().read_only = Some(true);
    for request in [existing, read_only] {
        let refused = user(&cluster, 0).add_backup_store(request).await;
        assert_eq!(fault(refused).code, Code::StoreRefused);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fatal_finding_refuses_a_store_and_others_are_warnings() {
    let store = Arc::new(Store::default());
    let cluster = cluster_with(&store).await;
    let mut admin = user(&cluster, 0);
    store.0.lock().unwrap().findings = vec![
        finding(Code::StoreFull, false),
        finding(Code::StoreUnsuitable, true),
    ];
    assert_eq!(
        fault(admin.add_backup_store(add_store("a", 0)).await).code,
        Code::StoreUnsuitable
    );

    store.0.lock().unwrap().findings.pop();
    let added = admin.add_backup_store(add_store("a", 0)).await.unwrap();
    assert_eq!(added.into_inner().warnings[0].code, "store_full");
    let checked = check(&cluster, "").await;
    assert_eq!(
        (&*checked.host, checked.checks[0].result()),
        ("leader", CheckResult::Warning)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn new_credentials_keep_the_region() {
    let cluster = cluster_with(&Arc::default()).await;
    for (region, replace) in [("eu-test-1", false), ("", true)] {
        let request = v1::AddBackupStoreRequest {
            replace,
            ..add_s3_store(0, region)
        };
        user(&cluster, 0).add_backup_store(request).await.unwrap();
    }
    let stored = cluster
        .node(0)
        .read(|state| state.backup_store("", "far").cloned());
    assert_eq!(stored.unwrap().credentials.unwrap().region, "eu-test-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn host_tests_a_store_in_its_own_folder() {
    let (cluster, _) = backed_up().await;
    let addr = serve_console(&cluster, "host2").await;
    register(&mut agent(&cluster, 0, "host2"), "host2", &addr).await;
    assert_eq!(
        check(&cluster, "host2").await.checks,
        [v1::HostCheck::ok("checks/host-host2", "works")]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_store_is_a_problem_until_it_opens_again() {
    let (cluster, store) = backed_up().await;
    let password = store.0.lock().unwrap().password.take();
    assert_eq!(check(&cluster, "").await.checks[0].result(), CheckResult::Failed);
    until_problem(&cluster, problem::STORE_FAILED).await;
    assert_gauge(&cluster, "store_failed", 1).await;

    // A change of the settings must not hide the loss by creating a new store.
    let change = v1::AddBackupStoreRequest {
        replace: true,
        ..add_store("a", 0)
    };
    assert_eq!(
        fault(user(&cluster, 0).add_backup_store(change).await).code,
        Code::StoreRefused
    );

    store.0.lock().unwrap().password = password;
    check(&cluster, "").await;
    until_status(&cluster, "no problem", |status| status.problems.is_empty()).await;
    assert_gauge(&cluster, "store_failed", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_backups_of_a_store_that_is_added_again() {
    let (cluster, _) = backed_up().await;
    let mut admin = user(&cluster, 0);
    let remove = v1::RemoveBackupStoreRequest {
        name: "far".into(),
        ..Default::default()
    };
    admin.remove_backup_store(remove).await.unwrap();
    admin.add_backup_store(add_store("a", 0)).await.unwrap();
    until_status(&cluster, "the backup", |status| status.last_good.is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_secret_is_dropped_when_the_store_moves_to_a_rest_server() {
    let cluster = cluster_with(&Arc::default()).await;
    let mut admin = user(&cluster, 0);
    admin.add_backup_store(add_s3_store(0, "")).await.unwrap();
    let mut change = v1::AddBackupStoreRequest {
        request_id: "move".into(),
        replace: true,
        ..add_store("a", 0)
    };
    change.store.as_mut().unwrap().url = "rest:https://nas.invalid/vms".into();
    for _attempt in 0..2 {
        admin.add_backup_store(change.clone()).await.unwrap();
    }
    let stored = cluster
        .node(0)
        .read(|state| state.backup_store("", "far").cloned());
    assert_eq!(stored.unwrap().credentials.unwrap().secret, "");
}
