//! `ctl ca export` and `ctl backup store export-key`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::fake::Fake;

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn an_exported_ca_issues_certificates_and_a_successor() {
    let (fake, dir) = (Fake::start(), tempfile::tempdir().unwrap());
    let run = |line: &str| fake.run(&line.replace("DIR", dir.path().to_str().unwrap()));
    let issue = "ca issue DIR/pki --role user --name ada --out DIR/ada";
    let lacking = run(issue);
    assert!(lacking.stderr.contains("ctl ca export"), "{lacking:?}");

    for line in ["ca export DIR/pki", issue, "ca renew DIR/pki --out DIR/next"] {
        let ended = run(line);
        assert_eq!(ended.code, Some(0), "{ended:?}");
        assert!(!ended.stdout.contains("PRIVATE KEY"));
    }
    assert_eq!(mode(&dir.path().join("pki/ca.key")), 0o600);
    assert!(dir.path().join("pki/ca-chain.pem").exists());
    assert_eq!(run("ca export DIR/pki/ca.pem").code, Some(2));
    for folder in ["pki", "ada"] {
        let refused = run(&format!("ca export DIR/{folder}"));
        assert!(refused.stderr.contains("ca_exists"), "{refused:?}");
    }
}

#[test]
fn a_recovery_key_goes_only_to_a_new_private_file() {
    let (fake, dir) = (Fake::start(), tempfile::tempdir().unwrap());
    fake.state().feature_level = 5;
    let file = dir.path().join("recovery.key");
    let line = format!("backup store export-key far {} -o json", file.display());
    let ended = fake.run(&line);
    assert!(
        ended.code == Some(0) && !ended.stdout.contains("5a5a"),
        "{ended:?}"
    );
    assert_eq!(fs::read_to_string(&file).unwrap().trim(), "5a".repeat(32));
    assert_eq!(mode(&file), 0o600);

    fs::write(&file, "another key").unwrap();
    assert_ne!(fake.run(&line).code, Some(0));
    assert_eq!(fs::read_to_string(&file).unwrap(), "another key");
}
