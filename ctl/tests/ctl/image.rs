//! `ctl image import|delete` against the fake controller, from files and from a small web server.

use std::io::{Read, Write};
use std::net::TcpListener;

use drover_proto::{ApiError, Code, v1};
use serde_json::json;

use crate::fake::{Ended, Fake};

const SHA256_OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

fn on_host(host: &str, unchanged: bool, failure: Option<Code>) -> v1::ImageOnHost {
    v1::ImageOnHost {
        host: host.into(),
        unchanged,
        failure: failure.map(|code| ApiError::new(code, "no space left").into()),
    }
}

#[test]
fn a_file_arrives_whole_under_its_name() {
    let fake = Fake::start();
    fake.state().on_hosts = vec![on_host("host1", false, None), on_host("host2", true, None)];
    let content: Vec<u8> = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
    let path = fake.dir.path().join("a.raw");
    std::fs::write(&path, &content).unwrap();
    let ended = fake.run(&format!("image import {} --replace", path.display()));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(
        ended.stdout,
        "a.raw imported to host1; a.raw is already on host2\n"
    );
    let state = fake.state();
    let (first, arrived) = &state.images[0];
    assert!(*arrived == content && first.replace);
    assert_eq!(first.name, "a.raw");
    assert_eq!(first.blake3, blake3::hash(&content).to_hex().to_string());
}

#[test]
fn an_image_that_cannot_be_used_is_imported_with_the_command_that_converts_it() {
    let fake = Fake::start();
    let path = fake.dir.path().join("a.vmdk");
    std::fs::write(&path, "KDMV").unwrap();
    let mut host = crate::cluster::host("host1");
    host.spec.as_mut().unwrap().images.push(v1::Image {
        name: "a.vmdk".into(),
        kind: "vmdk".into(),
        blake3: blake3::hash(b"KDMV").to_hex().to_string(),
        problem: "another format".into(),
        remedy: "qemu-img convert a.vmdk a.qcow2".into(),
        ..Default::default()
    });
    fake.state().hosts = vec![host];
    fake.state().on_hosts = vec![on_host("host1", false, None)];
    let ended = fake.run(&format!("image import {}", path.display()));
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "a.vmdk imported to host1\n")
    );
    let warning = "warning: a.vmdk (vmdk) cannot be used: another format: qemu-img convert a.vmdk a.qcow2\n";
    assert!(ended.stderr.ends_with(warning), "{ended:?}");
}

#[test]
fn a_host_that_fails_is_named_and_one_that_has_the_image_gets_nothing() {
    let fake = Fake::start();
    let path = fake.dir.path().join("a.raw");
    std::fs::write(&path, vec![7; 4 << 20]).unwrap();
    let line = format!("image import {} --name b -o json", path.display());
    fake.state().on_hosts = vec![
        on_host("host1", false, None),
        on_host("host2", false, Some(Code::Internal)),
    ];
    let ended = fake.run(&line);
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(ended.stderr.contains("host2: no space left"), "{ended:?}");
    assert_eq!(ended.json()["hosts"][1]["reason"]["code"], json!("internal"));
    fake.state().on_hosts = vec![on_host("host1", true, None)];
    assert_eq!(fake.run(&line).code, Some(0));
    assert!(fake.state().images[1].1.is_empty());
}

#[test]
fn another_content_than_the_expected_one_is_not_imported() {
    let fake = Fake::start();
    fake.state().on_hosts = vec![on_host("host1", false, None)];
    let path = fake.dir.path().join("abc");
    std::fs::write(&path, "abc").unwrap();
    let import = |path: &str, digest: &str| fake.run(&format!("image import {path} --sha256 {digest}"));
    let path = path.display().to_string();
    let ended = import(&path, &"0".repeat(64));
    assert!(ended.stderr.contains("[digest_mismatch]"), "{ended:?}");
    assert_eq!(fake.calls("import_image"), 0);
    assert_eq!(import(&path, &SHA256_OF_ABC.to_uppercase()).code, Some(0));
}

/// Answers one request with "abc", or with an error.
fn serve_once(found: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/images/abc.raw?v=1", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
        let status = if found { "200 OK" } else { "404 Not Found" };
        write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: 3\r\nConnection: close\r\n\r\nabc"
        )
        .unwrap();
    });
    url
}

#[test]
fn a_download_is_passed_on_and_a_broken_or_wrong_one_is_not() {
    let fake = Fake::start();
    fake.state().on_hosts = vec![on_host("host1", false, None)];
    let import = |found, digest: &str| {
        let line = format!("image import {} --sha256 {digest}", serve_once(found));
        Ended::new(fake.ctl(&line).env("NO_PROXY", "*").output().unwrap())
    };
    let ended = import(true, SHA256_OF_ABC);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(fake.state().images[0].0.name, "abc.raw");
    assert_eq!(fake.state().images[0].1, b"abc");
    let ended = import(true, &"0".repeat(64));
    assert!(ended.stderr.contains("[digest_mismatch]"), "{ended:?}");
    let ended = import(false, SHA256_OF_ABC);
    assert!(ended.stderr.contains("404"), "{ended:?}");
    assert_eq!(fake.state().images.len(), 1);
}

#[test]
fn an_image_is_deleted_from_all_hosts_unless_a_vm_boots_from_it() {
    let fake = Fake::start();
    fake.state().on_hosts = vec![on_host("host1", false, None), on_host("host2", false, None)];
    let ended = fake.run("image delete a.raw");
    assert_eq!(ended.stdout, "a.raw deleted from host1, host2\n");
    let ended = fake.run("image rm probe");
    assert_eq!(ended.code, Some(4), "{ended:?}");
}
