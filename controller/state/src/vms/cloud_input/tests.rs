use std::fmt::Write;

use drover_proto::Code;
use drover_proto::v1::CloudInit;
use proptest::prelude::*;

use super::*;

fn prepared(cloud: CloudInit) -> Result<CloudInit, ApiError> {
    let mut spec = VmSpec {
        cloud_init: Some(cloud),
        ..VmSpec::default()
    };
    prepare(Some(&mut spec))?;
    Ok(spec.cloud_init.unwrap())
}

fn with_user_data(data: impl Into<Vec<u8>>) -> Result<Vec<u8>, ApiError> {
    let cloud = CloudInit {
        user_data: data.into(),
        ..CloudInit::default()
    };
    prepared(cloud).map(|cloud| cloud.user_data)
}

fn with_network_config(text: &str) -> Result<String, ApiError> {
    let cloud = CloudInit {
        network_config: text.into(),
        ..CloudInit::default()
    };
    prepared(cloud).map(|cloud| cloud.network_config)
}

fn with_ssh_keys(entries: &[&str]) -> Result<Vec<String>, ApiError> {
    let cloud = CloudInit {
        ssh_keys: entries.iter().map(|entry| (*entry).to_owned()).collect(),
        ..CloudInit::default()
    };
    prepared(cloud).map(|cloud| cloud.ssh_keys)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, ApiError>, field: &str, expected: &str) {
    let error = result.unwrap_err();
    assert_eq!((error.code, error.field.as_str()), (Code::InvalidArgument, field));
    assert!(
        error.message.contains(expected),
        "{expected:?} in {}",
        error.message
    );
    assert!(!error.message.contains("hunter2"), "{}", error.message);
}

#[test]
fn user_data_header_bom_and_line_endings_are_normalized() {
    for (given, stored) in [
        ("\n \r\n#cloud-config\na: b\n", "#cloud-config\na: b\n"),
        ("\u{feff}#cloud-config\na: b\n", "#cloud-config\na: b\n"),
        ("#Cloud-Config\r\na: b\r\n", "#cloud-config\na: b\n"),
        ("#!/bin/sh\r\necho\r\n", "#!/bin/sh\necho\n"),
        ("#!/bin/sh\r\r\necho\r\r\n", "#!/bin/sh\necho\n"),
        ("#!/bin/sh\recho\r", "#!/bin/sh\necho\n"),
        (
            "##template: Jinja\r\n#cloud-config\r\na: {{ b }}\r\n",
            "## template: jinja\n#cloud-config\na: {{ b }}\n",
        ),
        (
            "content-type: multipart/mixed\r\nMime-Version: 1.0\r\n\r\n",
            "Content-Type: multipart/mixed\r\nMime-Version: 1.0\r\n\r\n",
        ),
    ] {
        let data = with_user_data(given).unwrap();
        assert_eq!(String::from_utf8(data).unwrap(), stored);
    }
    assert_eq!(with_user_data(&b"\xff\xfe#\0!\0a\0"[..]).unwrap(), b"#!a");
    let compressed = vec![0x1f, 0x8b, 8, 0xff, 0xfe];
    assert_eq!(with_user_data(compressed.clone()).unwrap(), compressed);
}

#[test]
fn yaml_that_cloud_init_reads_is_accepted_unchanged() {
    for good in [
        "#cloud-config",
        "#cloud-config\n# nothing yet\n",
        "#cloud-config\n---\na: b\n...\n",
        "#cloud-config\nruncmd: [\n  a,\n]\n",
        "#cloud-config\na:\n  b: \"x\ny\"\n",
        "#cloud-config\nmakefile: |\n  all:\n  \tcc\n# a\tb\nquoted: \"x\ty\"\nlast: 1 #\tx\n",
        "#cloud-config\na: &x {b: 1}\nc:\n  <<: *x\nd: !!str 1\n",
        "#cloud-config\ntext: a\u{a0}b\n",
        "#cloud-config-archive\n- content: x\n",
        "#cloud-config-jsonp\n[{\"op\": \"add\"}]\n",
    ] {
        assert_eq!(
            with_user_data(good).map_err(|error| error.message),
            Ok(good.into())
        );
    }
}

#[test]
fn invalid_user_data_is_rejected_with_position_and_remedy() {
    let refused = |data: &[u8], expected: &str| assert_refused(with_user_data(data), USER_DATA, expected);
    refused(
        b"#cloud-config\nhostname: k\xfcche\n",
        "line 2, character 12 is not UTF-8",
    );
    refused(b"#\0!\0", "UTF-16 without a byte order mark");
    for (text, expected) in [
        (" \n", "empty"),
        ("password: hunter2", "line 1 does not say what it is"),
        (
            "\n# cloud-config\npassword: hunter2",
            "line 2 does not say what it is",
        ),
        ("Content-Type: text/plain\n\nhunter2", "MIME-Version"),
        (
            "#cloud-config\nusers:\n\t- name: ana\n",
            "line 3, character 1: a tab",
        ),
        (
            "#cloud-config\npassword:\thunter2\n",
            "line 2, character 10: a tab",
        ),
        (
            "#cloud-config\npackages:\n\u{a0}\u{a0}- curl\n",
            "line 3, character 1: a no-break space",
        ),
        (
            "#cloud-config\npackages:\n  -\u{a0}curl\n",
            "line 3, character 3: a no-break space",
        ),
        (
            "\n#cloud-config\n- a\n",
            "line 3, character 1: the top level is a list",
        ),
        ("#cloud-config-archive\na: b\n", "the top level is a mapping"),
        (
            "#cloud-config\na: {{ hunter2 }}\n",
            "line 2, character 5: a mapping or list cannot be a key",
        ),
        ("#cloud-config\npassword: !hunter2\n", "tag"),
        (
            "#cloud-config\na: b\n---\nc: d\n",
            "line 3, character 1: a second document",
        ),
        (
            "#cloud-config\na: \u{1}\n",
            "line 2, character 4: YAML allows no control characters",
        ),
        ("#cloud-config\npassword: @hunter2\n", "in quotes"),
        ("#cloud-config\npassword: \"hunter2\n", "add the closing quote"),
        ("#cloud-config\na: b: c\n", "in quotes"),
    ] {
        refused(text.as_bytes(), expected);
    }
}

#[test]
fn deep_nesting_and_alias_bombs_do_not_exhaust_yaml_parser() {
    let nested = format!("#cloud-config\na: {}", "[".repeat(15_000));
    assert_refused(with_user_data(nested), USER_DATA, "line 2");
    let mut aliases = "#cloud-config\na0: &a0 [x]\n".to_owned();
    for n in 1..100 {
        let items = vec![format!("*a{}", n - 1); 20].join(", ");
        writeln!(aliases, "a{n}: &a{n} [{items}]").unwrap();
    }
    with_user_data(aliases).unwrap();
}

#[test]
fn network_config_requires_supported_version() {
    for good in [
        "version: 2\nethernets: {}\n",
        "network:\n  version: 2\n  ethernets:\n    eth0:\n      dhcp4: true\n",
        "network: {config: disabled}\n",
        "version: 1\nconfig: []\n",
        "{\"version\": 2}",
    ] {
        assert_eq!(
            with_network_config(good).map_err(|error| error.message),
            Ok(good.into())
        );
    }
    assert_eq!(
        with_network_config("\u{feff}version: 2\r\n").unwrap(),
        "version: 2\n"
    );
    for (text, expected) in [
        ("please use dhcp\n", "the top level is a text"),
        ("# later\n", "empty"),
        ("ethernets: {}\n", "add \"version: 2\" at the top level"),
        ("network:\nversion: 2\n", "add \"version: 2\" below \"network:\""),
        (
            "network:\n  version: \"2\"\n",
            "line 2, character 12: the version must be 1 or 2, without quotes",
        ),
        ("version: 3\n", "must be 1 or 2"),
        ("version: 1\n", "needs a list \"config:\""),
        (
            "version: 2\nethernets:\n\teth0: {}\n",
            "line 3, character 1: a tab",
        ),
    ] {
        assert_refused(with_network_config(text), NETWORK_CONFIG, expected);
    }
}

/// Builds a base64 SSH key blob of type `name` from `fields`.
fn encoded(name: &str, fields: &[&[u8]]) -> String {
    let mut blob = Vec::new();
    for field in [name.as_bytes()].iter().chain(fields) {
        blob.extend(u32::try_from(field.len()).unwrap().to_be_bytes());
        blob.extend(*field);
    }
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, blob)
}

fn ed25519() -> String {
    encoded("ssh-ed25519", &[&[7; 32]])
}

#[test]
fn keys_of_all_types_are_accepted_from_lines_and_whole_files() {
    let point = |bytes| vec![4; bytes];
    for (name, fields) in [
        ("ssh-rsa", vec![vec![1, 0, 1], vec![0x80; 128]]),
        ("ecdsa-sha2-nistp256", vec![b"nistp256".to_vec(), point(65)]),
        ("ecdsa-sha2-nistp521", vec![b"nistp521".to_vec(), point(133)]),
        ("sk-ssh-ed25519@openssh.com", vec![point(32), b"ssh:".to_vec()]),
        ("ssh-ed25519-cert-v01@openssh.com", vec![point(9)]),
    ] {
        let fields: Vec<&[u8]> = fields.iter().map(Vec::as_slice).collect();
        let line = format!("{name} {}", encoded(name, &fields));
        assert_eq!(with_ssh_keys(&[&line]).unwrap(), [line]);
    }
    let key = ed25519();
    let file =
        format!("\u{feff}\r\n# laptop\r\nssh-ed25519\t{key}  ana@home\r\nno-pty ssh-ed25519 {key}\r\n");
    assert_eq!(
        with_ssh_keys(&[&file]).unwrap(),
        [
            format!("ssh-ed25519 {key} ana@home"),
            format!("no-pty ssh-ed25519 {key}")
        ]
    );
}

#[test]
fn a_key_that_sshd_would_not_accept_is_refused_with_the_cause() {
    let key = ed25519();
    let short_rsa = encoded("ssh-rsa", &[&[3], &[0x80; 64]]);
    for (line, expected) in [
        (
            "-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2".to_owned(),
            "private key",
        ),
        (
            "PuTTY-User-Key-File-3: ssh-ed25519\nhunter2".to_owned(),
            "private key",
        ),
        ("---- BEGIN SSH2 PUBLIC KEY ----".to_owned(), "ssh-keygen -i"),
        ("# none".to_owned(), "no key"),
        ("ssh-ed25519".to_owned(), "cut short"),
        (format!("ssh-ed25519 {}", &key[..50]), "cut short"),
        (format!("ssh-ed25519 {}", &key[..48]), "cut short"),
        (
            format!("ssh-ed25519 {}…{}", &key[..4], &key[4..]),
            "character 17 cannot be in a key",
        ),
        (format!("ssh-rsa {key}"), "not of the type ssh-rsa"),
        (
            format!("ssh-ed2519 {key}"),
            "character 1 does not begin a known key type",
        ),
        (
            format!("no-pty {key}"),
            "character 8 does not begin a known key type",
        ),
        (
            format!("command=\"ls ssh-ed25519 {key}"),
            "the quote at character 9 is not closed",
        ),
        (format!("ssh-rsa {short_rsa}"), "512 bits"),
        (format!("ssh-dss {key}"), "DSA"),
    ] {
        assert_refused(with_ssh_keys(&[&line]), SSH_KEYS, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn ssh_key_normalization_preserves_options_and_comment(
        options in prop::sample::select(vec![
            "",
            "no-pty",
            "from=\"10.0.0.0/8, 10.1.0.1\",no-agent-forwarding",
            "command=\"echo \\\"a  b\\\"\",restrict",
        ]),
        blanks in prop::collection::vec("[ \t]{1,3}", 4),
        comment in "([a-z@#\"=]{1,8}){0,1}",
    ) {
        let key = ed25519();
        let line = format!(
            "{options}{}ssh-ed25519{}{key}{}{comment}{}",
            blanks[0], blanks[1], blanks[2], blanks[3]
        );
        let expected = format!("{options} ssh-ed25519 {key} {comment}");
        prop_assert_eq!(ssh_key::clean(&line), Ok(expected.trim().to_owned()));
    }

    #[test]
    fn truncated_ssh_key_is_rejected(length in 0..68_usize) {
        let key = ed25519();
        prop_assert_eq!(key.len(), 68);
        let line = format!("ssh-ed25519 {} ana", &key[..length]);
        prop_assert!(ssh_key::clean(&line).is_err());
    }

    #[test]
    fn ssh_key_normalization_is_idempotent(line in "(ssh-rsa |no-pty |\"|\\\\|[ -~\t]|\\PC){0,60}") {
        if let Ok(key) = ssh_key::clean(&line) {
            prop_assert_eq!(ssh_key::clean(&key), Ok(key.clone()));
        }
    }

    #[test]
    fn user_data_normalization_is_idempotent(
        data in "[\u{feff}\n]{0,2}(#cloud-config|#!/bin/sh|## Template: jinja)\r?\n([a-c]: |- |[\\[\\]{}\"'#&*!|>%@\t\r\n ]|\\PC){0,40}",
    ) {
        if let Ok(first) = with_user_data(data) {
            prop_assert_eq!(with_user_data(first.clone()).map_err(|error| error.message), Ok(first));
        }
    }
}
