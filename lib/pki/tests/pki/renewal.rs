//! Certificates that change while their party runs.

use std::sync::Arc;

use drover_pki::{
    CertificateDer, ClusterCa, Credentials, IdentityKind, Incoming, PkiError, Room, SigningRequest, TlsFiles,
    identity_of,
};
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt;

const CLUSTER: &str = "dev-1";

fn party(ca: &ClusterCa, role: IdentityKind, name: &str) -> (TempDir, Arc<Credentials>) {
    let dir = tempfile::tempdir().unwrap();
    let files = ca.issue_to(&dir.path().join("configured"), role, name).unwrap();
    let credentials = Credentials::load_newest(&files, &dir.path().join("identity"), CLUSTER).unwrap();
    (dir, Arc::new(credentials))
}

/// A handshake between the two, the server as it serves; gives the certificate that the client saw.
async fn meet(client: &Credentials, server: &Arc<Credentials>) -> Result<CertificateDer<'static>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let room = Room {
        all: 2,
        neighbours: 2,
    };
    let mut incoming = Incoming::new(listener, room).secured(server.clone());
    let greeted = tokio::spawn(async move {
        let mut stream = incoming.next().await.unwrap().unwrap();
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        identity_of(stream.get_ref().1.peer_certificates().unwrap(), CLUSTER).unwrap()
    });
    let name = ServerName::try_from("controller.drover").unwrap();
    let stream = TcpStream::connect(addr).await.unwrap();
    let connected = TlsConnector::from(client.rustls_client())
        .connect(name, stream)
        .await;
    let mut stream = connected.map_err(|error| error.to_string())?;
    let mut word = String::new();
    // TLS 1.3: who is refused hears it with the first read.
    let read = stream.read_to_string(&mut word).await;
    read.map_err(|error| error.to_string())?;
    assert_eq!(word, "hello");
    assert_eq!(greeted.await.unwrap(), *client.identity());
    Ok(stream.get_ref().1.peer_certificates().unwrap()[0].clone())
}

#[tokio::test]
async fn who_believes_an_authority_believes_those_that_follow_it_and_they_those_before() {
    let first = ClusterCa::create(CLUSTER).unwrap();
    let second = first.successor().unwrap();
    let folder = tempfile::tempdir().unwrap();
    second.save(folder.path()).unwrap();
    let third = ClusterCa::load(folder.path()).unwrap().successor().unwrap();
    let all = [&first, &second, &third];
    for one in all {
        let (_d1, server) = party(one, IdentityKind::Controller, "c1");
        for other in all {
            let (_d2, client) = party(other, IdentityKind::Host, "host1");
            meet(&client, &server).await.unwrap();
            assert!(client.believes(one).is_ok());
        }
    }
    let (_d, stranger) = party(&ClusterCa::create(CLUSTER).unwrap(), IdentityKind::Host, "host1");
    let (_d2, server) = party(&second, IdentityKind::Controller, "c1");
    meet(&stranger, &server).await.unwrap_err();
    assert!(stranger.believes(&second).is_err());
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_on_the_next_connection_and_found_after_a_restart() {
    let ca = ClusterCa::create(CLUSTER).unwrap();
    let (dir, server) = party(&ca, IdentityKind::Controller, "c1");
    let (_d, client) = party(&ca, IdentityKind::User, "admin");
    let before = meet(&client, &server).await.unwrap();
    let next = ca.successor().unwrap();
    let renew = |name: &str| {
        let request = SigningRequest::new().unwrap();
        let certificate = next.sign(IdentityKind::Controller, name, request.der()).unwrap();
        server
            .renew(&request, &certificate, next.cert_pem())
            .map(|()| certificate)
    };
    assert!(server.is_due(&next.key_id().unwrap()));
    // More often than old ones are kept.
    for _ in 0..4 {
        let certificate = renew("c1").unwrap();
        let shown = meet(&client, &server).await.unwrap();
        assert_ne!(shown, before);
        assert_eq!(
            shown,
            CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()
        );
    }
    assert!(!server.is_due(&next.key_id().unwrap()));
    assert!(matches!(renew("c2"), Err(PkiError::Denied(_))), "it is another's");
    // An end in the middle of the next one is in nobody's way.
    let renewed = dir.path().join("identity");
    std::fs::create_dir_all(renewed.join("next/own.pem")).unwrap();
    let configured = TlsFiles {
        ca: dir.path().join("configured/ca.pem"),
        cert: dir.path().join("configured/c1.pem"),
        key: dir.path().join("configured/c1.key"),
    };
    let again = Arc::new(Credentials::load_newest(&configured, &renewed, CLUSTER).unwrap());
    assert_eq!(
        meet(&client, &again).await.unwrap(),
        meet(&client, &server).await.unwrap()
    );
    renew("c1").unwrap();
    assert!(again.refresh().unwrap());
    assert!(!again.refresh().unwrap());
}

#[tokio::test]
async fn files_that_somebody_replaces_are_taken_up_and_what_is_wrong_with_them_changes_nothing() {
    let ca = ClusterCa::create(CLUSTER).unwrap();
    let (dir, server) = party(&ca, IdentityKind::Controller, "c1");
    let (_d, client) = party(&ca, IdentityKind::User, "admin");
    let before = meet(&client, &server).await.unwrap();
    let folder = dir.path().join("configured");
    ca.issue_to(&folder, IdentityKind::Controller, "c1").unwrap();
    assert!(server.refresh().unwrap());
    let after = meet(&client, &server).await.unwrap();
    assert_ne!(after, before);
    let other = ca.issue(IdentityKind::Controller, "c2").unwrap();
    std::fs::write(folder.join("c1.pem"), &other.cert_pem).unwrap();
    let half = server.refresh().unwrap_err();
    assert!(half.to_string().contains("does not go with"), "{half}");
    std::fs::write(folder.join("c1.key"), &other.key_pem).unwrap();
    let anothers = server.refresh().unwrap_err();
    assert!(anothers.to_string().contains("controller/c2"), "{anothers}");
    assert_eq!(meet(&client, &server).await.unwrap(), after);
}
