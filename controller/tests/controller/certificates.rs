//! Tests certificates that controllers renew: their own and those of hosts, while the cluster runs.

use std::sync::Arc;

use crate::support::callers::{agent, beat, credentials, fault, register, user};
use crate::support::{CLUSTER, Cluster, name, patient, soon, until};
use drover_pki::{ClusterCa, Credentials, IdentityKind, SigningRequest, controller_dns, dial};
use drover_proto::Code;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{self, Authority};
use drover_state::levels::KEY_EXPORTS;
use tonic::transport::Endpoint;

pub fn entrusted(ca: &ClusterCa) -> v1::SetAuthorityRequest {
    v1::SetAuthorityRequest {
        request_id: String::new(),
        authority: Some(Authority {
            certificate: ca.cert_pem().into(),
            chain: ca.chain_pem().into(),
            key: ca.key_pem(),
            key_id: Vec::new(),
        }),
    }
}

/// Loads the newest credentials from the controller's data folder.
pub fn own(cluster: &Cluster, at: usize) -> Credentials {
    let config = cluster.files.config(at);
    Credentials::load_newest(&config.tls, &config.data_dir.join("identity"), CLUSTER).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn surviving_controllers_export_the_ca_only_with_an_audit_record() {
    let mut cluster = Cluster::start(3, &crate::support::usual()).await;
    let export = v1::ExportAuthorityRequest {};
    until("exports are in use", || {
        (cluster.node(1).read(drover_state::State::feature_level) >= KEY_EXPORTS).then_some(())
    })
    .await;
    let mut admin = user(&cluster, 1);
    assert!(
        fault(admin.export_authority(export).await)
            .message
            .contains("ctl ca entrust")
    );
    admin.set_authority(entrusted(&cluster.files.ca)).await.unwrap();
    cluster.stop(0).await;
    cluster.leader().await;

    let got = admin.export_authority(export).await.unwrap().into_inner();
    assert_eq!(got.key, cluster.files.ca.key_pem());
    let audit = admin.list_audit(v1::ListAuditRequest::default()).await;
    let records = audit.unwrap().into_inner().records;
    assert_eq!(
        records
            .iter()
            .filter(|record| record.action == "ExportAuthority")
            .count(),
        1
    );
    let exported = ClusterCa::from_pem(&got.certificate, &got.chain, &got.key).unwrap();
    let next = exported.successor().unwrap();
    admin.set_authority(entrusted(&next)).await.unwrap();
    let got = admin.export_authority(export).await.unwrap().into_inner();
    assert_eq!(
        (got.key, got.chain),
        (next.key_pem(), next.chain_pem().to_owned())
    );

    cluster.stop(2).await;
    assert_eq!(fault(admin.export_authority(export).await).code, Code::NoLeader);
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_and_hosts_switch_to_a_new_ca_without_a_restart() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut admin = user(&cluster, (leader + 1) % 3);
    let mut host1 = agent(&cluster, leader, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    assert_eq!(beat(&mut host1, "host1").await.authority, b"");
    until("all is in use", || {
        (cluster.node(leader).read(drover_state::State::feature_level) > 0).then_some(())
    })
    .await;
    let next = cluster.files.ca.successor().unwrap();
    let shown = admin.set_authority(entrusted(&next)).await.unwrap().into_inner();
    assert!(shown.renews_certificates);
    let key_id = next.key_id().unwrap();
    for at in 0..3 {
        until("it has a certificate of the new authority", || {
            (!own(&cluster, at).is_due(&key_id)).then_some(())
        })
        .await;
    }

    // A client that trusts only the new CA verifies that each controller presents its new certificate.
    let alone = next
        .cert_pem()
        .split_inclusive("-----END CERTIFICATE-----\n")
        .next()
        .unwrap();
    let folder = tempfile::tempdir().unwrap();
    let strict = next
        .issue_to(folder.path(), IdentityKind::User, "strict")
        .unwrap();
    std::fs::write(&strict.ca, alone).unwrap();
    let strict = Arc::new(Credentials::load(&strict, CLUSTER).unwrap());
    for at in 0..3 {
        let addr = cluster.files.addrs[at].to_string();
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let dns = controller_dns(Some(&name(at)));
        let channel = strict
            .channel(&endpoint, &dns, move || dial(addr.clone()))
            .unwrap();
        let mut client = ControllerClient::new(channel);
        // The certificate is written to disk shortly before it is served.
        soon("the new certificate", async {
            while client
                .get_cluster(v1::GetClusterRequest::default())
                .await
                .is_err()
            {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        })
        .await;
    }
    // A client that trusts only the old CA can still connect.
    let mut old = user(&cluster, leader);
    old.get_cluster(v1::GetClusterRequest::default()).await.unwrap();

    assert_eq!(beat(&mut host1, "host1").await.authority, key_id);
    let request = SigningRequest::new().unwrap();
    let asked = v1::RenewCertificateRequest {
        host: "host1".into(),
        boot_id: "boot-1".into(),
        installation: String::new(),
        signing_request: request.der().to_vec(),
    };
    let folder = tempfile::tempdir().unwrap();
    let configured = credentials(&cluster, IdentityKind::Host, "host1").files();
    let given = host1.renew_certificate(asked.clone()).await.unwrap().into_inner();
    let host = Credentials::load_newest(&configured, folder.path(), CLUSTER).unwrap();
    assert!(host.is_due(&key_id));
    host.renew(&request, &given.certificate, &given.authorities)
        .unwrap();
    assert!(!host.is_due(&key_id));

    let for_another = v1::RenewCertificateRequest {
        host: "host2".into(),
        ..asked.clone()
    };
    assert_eq!(
        fault(host1.renew_certificate(for_another).await).code,
        Code::Denied
    );
    let without_key = v1::RenewCertificateRequest {
        signing_request: b"none".to_vec(),
        ..asked
    };
    let refused = fault(host1.renew_certificate(without_key).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::InvalidArgument, "signing_request")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_controller_gets_an_admin_certificate() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    until("all is in use", || {
        (cluster.node(0).read(drover_state::State::feature_level) > 0).then_some(())
    })
    .await;
    let mut admin = user(&cluster, 0);
    admin.set_authority(entrusted(&cluster.files.ca)).await.unwrap();
    let request = SigningRequest::new().unwrap();
    let asked = v1::IssueAdminCertificateRequest {
        signing_request: request.der().to_vec(),
    };
    let ask = async |credentials: Credentials| {
        let channel = crate::support::callers::channel(&cluster, 0, &credentials);
        ControllerClient::new(channel)
            .issue_admin_certificate(asked.clone())
            .await
    };
    for (kind, name, why) in [
        (IdentityKind::User, "admin", "is for controllers"),
        (IdentityKind::Host, "host1", "may not use"),
        (
            IdentityKind::Controller,
            "removed",
            "not a controller of this cluster",
        ),
    ] {
        let refused = fault(ask(credentials(&cluster, kind, name)).await);
        assert!(
            refused.code == Code::Denied && refused.message.contains(why),
            "{refused}"
        );
    }

    let given = ask(own(&cluster, 0)).await.unwrap().into_inner();
    let folder = tempfile::tempdir().unwrap();
    let configured = credentials(&cluster, IdentityKind::User, "admin").files();
    let root = Credentials::load_newest(&configured, folder.path(), CLUSTER).unwrap();
    // `renew` rejects a certificate for another key or identity.
    root.renew(&request, &given.certificate, &given.authorities)
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn set_authority_rejects_an_untrusted_ca_and_host_callers() {
    let cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    let mut admin = user(&cluster, 0);
    let stranger = ClusterCa::create(CLUSTER).unwrap();
    let refused = fault(admin.set_authority(entrusted(&stranger)).await);
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::Denied, "authority")
    );
    let mut mixed = entrusted(&cluster.files.ca);
    mixed.authority.as_mut().unwrap().key = stranger.key_pem();
    let refused = fault(admin.set_authority(mixed).await);
    assert!(refused.message.contains("does not go with"), "{refused}");
    let host =
        crate::support::callers::channel(&cluster, 0, &credentials(&cluster, IdentityKind::Host, "host1"));
    let refused = fault(
        ControllerClient::new(host)
            .set_authority(entrusted(&cluster.files.ca))
            .await,
    );
    assert_eq!(refused.code, Code::Denied);
    let mut host1 = agent(&cluster, 0, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    let asked = v1::RenewCertificateRequest {
        host: "host1".into(),
        boot_id: "boot-1".into(),
        ..v1::RenewCertificateRequest::default()
    };
    let refused = fault(host1.renew_certificate(asked).await);
    assert!(refused.message.contains("renewed manually"), "{refused}");
}
