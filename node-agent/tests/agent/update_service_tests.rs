//! Tests the update service through its socket, without an agent.

use std::time::Duration;

use drover_node_agent::host::hardware::boot_id;
use drover_node_agent::updates::{Answer, Request, Updater};
use drover_proto::maintenance::OUTPUT_BYTES_MAX;
use drover_proto::v1::HostUpdates;
use nix::sys::signal::Signal;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::PATIENCE;
use crate::update_service::{UpdateService, set_mode, write_program};

async fn check(service: &UpdateService) -> HostUpdates {
    service
        .ask(&Request::Check { refresh: true })
        .await
        .updates
        .unwrap()
}

fn install(order: &str) -> Request {
    Request::Install {
        order: order.into(),
        with_drover: false,
    }
}

fn reboot(order: &str, boot_id: &str) -> Request {
    Request::Reboot {
        order: order.into(),
        boot_id: boot_id.into(),
    }
}

pub async fn invalid_requests_run_nothing() {
    let service = UpdateService::start();
    let long_id = format!(
        r#"{{"action":"install","order":"{}","with_drover":false}}"#,
        "1".repeat(600)
    );
    for line in [
        "",
        "install",
        r#"{"action":"remove"}"#,
        r#"{"action":"install","order":"1"}"#,
        r#"{"action":"install","order":"../1","with_drover":false}"#,
        r#"{"action":"install","order":"","with_drover":false}"#,
        r#"{"action":"check","refresh":true,"program":"other"}"#,
        "{\"action\":\"check\",\"refresh\":true}\n{}",
        &long_id,
    ] {
        let mut stream = UnixStream::connect(service.path("socket")).await.unwrap();
        stream.write_all(format!("{line}\n").as_bytes()).await.unwrap();
        let mut answer = [0; 512];
        let length = stream.read(&mut answer).await.unwrap();
        let answer = Answer::decode_length_delimited(&answer[..length]).unwrap();
        assert!(
            answer.failure().starts_with("invalid request"),
            "{line}: {answer:?}"
        );
    }
    assert!(!service.path("calls").exists());
}

pub async fn repeated_order_gets_the_stored_end_of_its_output() {
    let service = UpdateService::start();
    service.write(
        "fail-install",
        &format!("{}\x1bdisk is full\n", "é\n".repeat(100_000)),
    );
    let answer = service.ask(&install("1-1")).await;
    let output = answer.failure();
    assert!(
        output.len() <= OUTPUT_BYTES_MAX && output.contains("é\ndisk is full\n"),
        "{output}"
    );
    assert!(output.ends_with("install` failed (exit status: 3)"), "{output}");
    service.remove("fail-install");
    assert_eq!(service.ask(&install("1-1")).await, answer);
    assert_eq!(service.ask(&install("1-2")).await.failure, None);
    assert_eq!(service.calls("install"), 2);
}

pub async fn order_fails_if_its_result_cannot_be_stored() {
    let service = UpdateService::start();
    std::fs::create_dir(service.path("state/results.json")).unwrap();
    let answer = service.ask(&install("1")).await;
    assert!(
        answer.failure().starts_with("cannot store the result"),
        "{answer:?}"
    );
}

pub async fn installation_survives_sigterm() {
    let service = UpdateService::start();
    service.write("hold-install", "");
    let request = install("1");
    let client = service.client().await;
    let terminate = async {
        service.until_called("install").await;
        service.signal_newest(Signal::SIGTERM);
        service.remove("hold-install");
    };
    // The service may stop before it answers.
    let _ = tokio::join!(client.ask(&request), terminate);
    let answer = service.ask(&request).await;
    assert_eq!((answer.failure, answer.updates.unwrap().packages), (None, 0));
    assert_eq!(service.calls("install"), 1);
}

pub async fn reboot_runs_once_and_only_in_its_boot_without_vms() {
    let (service, boot) = (UpdateService::start(), boot_id().unwrap());
    let late = service.ask(&reboot("1", "earlier")).await;
    assert!(late.failure().contains("another boot"), "{late:?}");
    let mut vmm = service.run_process("drover-vmm", "--config").await;
    let refused = service.ask(&reboot("2", &boot)).await;
    assert!(refused.failure().contains("a VM runs"), "{refused:?}");
    assert_eq!(service.calls("reboot"), 0);

    vmm.kill().await.unwrap();
    let _query = service.run_process("drover-vmm", "--sandbox").await;
    assert_eq!(service.ask(&reboot("2", &boot)).await, refused);
    for _ in 0..2 {
        assert_eq!(service.ask(&reboot("3", &boot)).await, Answer::default());
    }
    assert_eq!(service.calls("reboot"), 1);
}

pub async fn custom_program_runs_only_if_others_cannot_change_it() {
    let service = UpdateService::start();
    let (folder, custom) = (service.path("etc"), service.path("etc/update"));
    write_program(&custom, "#!/bin/sh\necho packages=7; echo reboot_needed=yes\n");
    let updates = check(&service).await;
    assert_eq!((updates.packages, updates.reboot_needed), (7, true));
    for path in [&custom, &folder] {
        set_mode(path, 0o775);
        assert!(service.ask(&install("1")).await.failure().contains("is refused"));
        set_mode(path, 0o755);
    }
    write_program(&custom, "#!/bin/sh\necho packages=many\n");
    assert!(check(&service).await.problem.contains("did not print"));
    service.remove("etc/update");
    std::os::unix::fs::symlink(service.path("program"), &custom).unwrap();
    assert!(check(&service).await.problem.contains("is refused"));
    assert!(!service.path("calls").exists());
}

pub async fn ceph_needs_a_restart_once_its_program_is_replaced() {
    let service = UpdateService::start();
    let _daemon = service.run_process("ceph-osd", "--id").await;
    assert!(!check(&service).await.ceph_restart_needed);
    service.remove("ceph-osd");
    assert!(check(&service).await.ceph_restart_needed);
}

pub async fn change_of_the_status_file_is_noticed_once() {
    let service = UpdateService::start();
    let client = service.client().await;
    service.write("status", "changed");
    timeout(PATIENCE, client.packages_changed()).await.unwrap();
    assert!(
        timeout(Duration::from_millis(50), client.packages_changed())
            .await
            .is_err()
    );
}
