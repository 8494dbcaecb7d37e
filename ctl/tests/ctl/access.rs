//! Users, their tokens, and who changed what.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use drover_proto::v1::{self, Role};
use nix::pty::openpty;
use serde_json::json;

use crate::fake::{Ended, Fake, ctl};

#[test]
fn a_user_gets_its_roles_and_a_password_from_a_file() {
    let fake = Fake::start();
    let file = fake.dir.path().join("password");
    std::fs::write(&file, "correct horse battery\n").unwrap();
    let line = format!(
        "user create ada --role viewer --role operator:team=web --password-file {}",
        file.display()
    );
    let ended = fake.run(&line);
    assert_eq!(
        ended.stdout, "ada created, logs in with its password\n",
        "{ended:?}"
    );
    let state = fake.state();
    let (user, password) = &state.users[0];
    assert_eq!(password, "correct horse battery");
    let roles: Vec<_> = user
        .roles
        .iter()
        .map(|role| (role.role(), role.vms.as_str()))
        .collect();
    assert_eq!(roles, [(Role::Viewer, ""), (Role::Operator, "team=web")]);
}

#[test]
fn without_a_terminal_nobody_is_asked_for_a_password() {
    let fake = Fake::start();
    let ended = fake.run("user create ci --role viewer");
    assert!(ended.stdout.contains("has no password"), "{ended:?}");
    assert_eq!(fake.state().users[0].1, "");
    let ended = fake.run("user set ci --password");
    assert!(
        ended.code == Some(2) && ended.stderr.contains("--password-file"),
        "{ended:?}"
    );
}

/// Types `lines` where `ctl user set ada --password` asks for them; what the terminal showed, and how it ended.
fn typed(fake: &Fake, lines: [&str; 2]) -> (String, Ended) {
    let terminal = openpty(None, None).unwrap();
    let mut child = fake
        .ctl("user set ada --password")
        .stdin(terminal.slave)
        .stderr(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut master = File::from(terminal.master);
    let mut asked = BufReader::new(child.stderr.take().unwrap());
    let mut questions = Vec::new();
    for line in lines {
        // What is typed earlier would be shown.
        asked.read_until(b':', &mut questions).unwrap();
        writeln!(master, "{line}").unwrap();
    }
    asked.read_to_end(&mut questions).unwrap();
    let mut ended = Ended::new(child.wait_with_output().unwrap());
    ended.stderr = String::from_utf8(questions).unwrap();
    let mut shown = Vec::new();
    // Ends with an error, EIO, when nobody has the other side open any more.
    let _ = master.read_to_end(&mut shown);
    (String::from_utf8(shown).unwrap(), ended)
}

#[test]
fn a_password_is_typed_twice_and_not_shown() {
    let fake = Fake::start();
    let (shown, ended) = typed(&fake, ["correct horse battery"; 2]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(!shown.contains("horse"), "{shown:?}");
    assert_eq!(
        fake.state().user_changes[0].password.as_deref(),
        Some("correct horse battery")
    );
    let (_, ended) = typed(&fake, ["correct horse battery", "correct house battery"]);
    assert!(
        ended.code == Some(2) && ended.stderr.contains("differ"),
        "{ended:?}"
    );
    assert_eq!(fake.state().user_changes.len(), 1);
}

#[test]
fn own_password_change_sends_the_current_and_the_new_password() {
    let fake = Fake::start();
    fake.state().feature_level = 5;
    let [current, new] = ["current", "new"].map(|name| {
        let file = fake.dir.path().join(name);
        std::fs::write(&file, format!("the {name} password\n")).unwrap();
        file.display().to_string()
    });
    let ended = fake.run(&format!("user password --password-file {new}"));
    assert!(
        ended.code == Some(2) && ended.stderr.contains("--current-password-file"),
        "{ended:?}"
    );
    let ended = fake.run(&format!(
        "user password --current-password-file {current} --password-file {new}"
    ));
    assert!(
        ended.stdout.starts_with("changed the password of ada"),
        "{ended:?}"
    );
    let state = fake.state();
    let [change] = &state.password_changes[..] else {
        panic!("{:?}", state.password_changes)
    };
    assert_eq!(change.current_password, "the current password");
    assert_eq!(change.new_password, "the new password");
}

#[test]
fn what_is_not_named_of_a_user_stays() {
    let fake = Fake::start();
    assert_eq!(fake.run("user set ada --disable").code, Some(0));
    assert_eq!(fake.run("user set ada --no-password --role viewer").code, Some(0));
    let state = fake.state();
    let [disabled, changed] = &state.user_changes[..] else {
        panic!("{:?}", state.user_changes)
    };
    assert_eq!((disabled.disabled, disabled.set_roles), (Some(true), false));
    assert_eq!(disabled.password, None);
    assert_eq!((changed.disabled, changed.set_roles), (None, true));
    assert_eq!(changed.password.as_deref(), Some(""));
}

#[test]
fn a_new_token_stands_alone_on_standard_output() {
    let fake = Fake::start();
    let ended = fake.run("token create ci --role vm-user:team=web --valid 30d");
    assert_eq!(ended.stdout, "drover_1a2b_secret\n");
    assert!(
        ended.stderr.contains("1a2b is ada's") && !ended.stderr.contains("secret\n"),
        "{ended:?}"
    );
    {
        let state = fake.state();
        assert_eq!(state.tokens[0].valid_ms, 30 * 86_400_000);
        let token = state.tokens[0].token.as_ref().unwrap();
        assert_eq!(
            (token.description.as_str(), token.roles[0].vms.as_str()),
            ("ci", "team=web")
        );
    }
    let json = fake.run("token create ci -o json").json();
    assert_eq!(json["text"], "drover_1a2b_secret");
}

#[test]
fn a_context_with_a_token_needs_no_certificate_of_the_user() {
    let fake = Fake::start();
    let path = fake.dir.path().join("token.json");
    // A certificate that is in the file is taken, whatever address it is for.
    let write = |ca: &str| {
        let context = json!({"controllers": [fake.token_addr], "tls": {"ca": ca}});
        std::fs::write(&path, context.to_string()).unwrap();
    };
    write("c1/c1.pem");
    let whoami = |token: &str| {
        let ended = ctl(&path, "whoami -o json").env("DROVER_TOKEN", token).output();
        Ended::new(ended.unwrap())
    };
    let ended = whoami("drover_1a2b_secret");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(ended.json()["token"]["id"], "Bearer drover_1a2b_secret");
    assert_eq!(whoami("").code, Some(2), "no token");
    std::fs::write(fake.dir.path().join("ada.token"), "drover_1a2b_secret").unwrap();
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(fake.dir.path().join("ada.token"), private).unwrap();

    write("user/admin.pem");
    let ended = whoami("drover_1a2b_secret");
    assert!(
        ended.code == Some(8) && ended.stderr.contains("fingerprint is"),
        "{ended:?}"
    );
    let fingerprint = ended
        .stderr
        .split_whitespace()
        .find(|word| word.matches(':').count() == 31)
        .map(|word| word.trim_matches(|char: char| !char.is_ascii_hexdigit()));
    let context = json!({
        "controllers": [fake.token_addr],
        "tls": {"fingerprints": [fingerprint.unwrap()]},
        "token_file": "ada.token",
    });
    std::fs::write(&path, context.to_string()).unwrap();
    assert_eq!(whoami("").json()["token"]["id"], "Bearer drover_1a2b_secret");
}

#[test]
fn the_audit_log_is_read_to_its_beginning_and_exported_as_lines() {
    let fake = Fake::start();
    let record = |seq, user: &str| v1::AuditRecord {
        seq,
        time_ms: seq * 1000,
        caller: format!("user/{user}"),
        action: "StartVm".into(),
        subject: format!("vm/vm{seq}"),
        ..Default::default()
    };
    fake.state().audit = (1..=5)
        .map(|seq| record(seq, if seq == 3 { "bob" } else { "ada" }))
        .collect();
    let seqs = |ended: &Ended| -> Vec<u64> {
        let lines = ended
            .stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        lines
            .map(|record: serde_json::Value| record["seq"].as_u64().unwrap())
            .collect()
    };
    assert_eq!(seqs(&fake.run("audit --export")), [1, 2, 3, 4, 5]);
    assert_eq!(seqs(&fake.run("audit --export --user ada")), [1, 2, 4, 5]);
    assert_eq!(seqs(&fake.run("audit --export --since 1h")), [0_u64; 0]);
    let table = fake.run("audit").stdout;
    assert!(
        table.lines().count() == 6 && table.lines().nth(1).unwrap().contains("vm/vm1"),
        "{table}"
    );
    assert_eq!(fake.run("audit -o json").json().as_array().unwrap().len(), 5);

    let mut following = fake
        .ctl("audit --follow -o json")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(following.stdout.take().unwrap()).lines();
    assert!(lines.nth(4).unwrap().unwrap().contains("vm/vm5"));
    fake.state().audit.push(record(6, "ada"));
    assert!(lines.next().unwrap().unwrap().contains("vm/vm6"));
    following.kill().unwrap();
    following.wait().unwrap();
}

#[test]
fn a_user_who_sees_no_hosts_lists_volumes_all_the_same() {
    let fake = Fake::start();
    fake.state().hidden_hosts = true;
    fake.state().volumes = vec![v1::Volume {
        name: "data".into(),
        ..Default::default()
    }];
    let ended = fake.run("volume list -q");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "data\n"),
        "{ended:?}"
    );
    assert_eq!(fake.run("host list").code, Some(8));
}

#[test]
fn certificates_are_revoked_and_listed_and_a_private_key_is_not_sent() {
    let fake = Fake::start();
    let ada = v1::User {
        name: "ada".into(),
        ..Default::default()
    };
    fake.state().users.push((ada, String::new()));
    let ended = fake.run("ca revoke user/ada");
    assert!(
        ended
            .stdout
            .contains("of user/ada issued until 1970-01-01T00:01:00"),
        "{ended:?}"
    );
    assert_eq!(fake.run("ca revoked -o json").json()[0]["subject"], "user/ada");
    let ca = drover_pki::ClusterCa::create("test").unwrap();
    let files = ca
        .issue_to(
            &fake.dir.path().join("ada"),
            drover_pki::IdentityKind::User,
            "ada",
        )
        .unwrap();
    for (file, code) in [(files.key, 2), (files.cert, 0)] {
        assert_eq!(
            fake.run(&format!("ca revoke --file {}", file.display())).code,
            Some(code)
        );
    }
    assert_eq!(fake.calls("revoke_certificates"), 2);
}

#[test]
fn revoking_an_unknown_name_needs_force() {
    let fake = Fake::start();
    fake.state().members = vec![v1::Member {
        name: "c1".into(),
        ..Default::default()
    }];
    let record = |seq, caller: &str, error| v1::AuditRecord {
        seq,
        caller: caller.into(),
        error,
        ..Default::default()
    };
    fake.state().audit = vec![
        record(1, "user/admin", None),
        record(2, "user/amdin", Some(v1::Reason::default())),
    ];
    for (subject, code) in [
        ("user/amdin", "user_not_found"),
        ("controller/c7", "controller_not_found"),
    ] {
        let before = fake.calls("revoke_certificates");
        let refused = fake.run(&format!("ca revoke {subject}"));
        assert_eq!(refused.code, Some(3), "{refused:?}");
        for part in [subject, code, "add --force"] {
            assert!(refused.stderr.contains(part), "{refused:?}");
        }
        assert_eq!(fake.calls("revoke_certificates"), before);
        assert_eq!(fake.run(&format!("ca revoke {subject} --force")).code, Some(0));
    }
    // Known from the audit log, the members and an earlier revocation.
    for subject in ["user/admin", "controller/c1", "controller/c7", "ca"] {
        let ended = fake.run(&format!("ca revoke {subject}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
    }
    let monitor = fake.run("ca revoke monitor/retired");
    assert!(monitor.stdout.contains("check the spelling"), "{monitor:?}");
}

#[test]
fn the_user_that_holds_the_feature_level_is_not_deleted() {
    let fake = Fake::start();
    let refused = fake.run("user delete drover-feature-level-hold");
    assert!(refused.stderr.contains("--feature-level auto"), "{refused:?}");
    assert_eq!((refused.code, fake.calls("delete_user")), (Some(2), 0));
}

#[test]
fn a_limit_in_days_is_stated_with_its_flag() {
    let fake = Fake::start();
    for (command, flag, days) in [
        ("token create ci", "--valid", 730),
        ("cluster join-token", "--valid", 7),
        ("migrate vm1", "--deadline", 7),
        ("vm upgrade vm1", "--deadline", 7),
        ("host drain host1", "--deadline", 7),
        ("cluster shutdown", "--force-after", 1),
        ("alert silence host/host1", "--for", 365),
    ] {
        let ended = fake.run(&format!("{command} {flag} {}d", days + 1));
        assert_eq!(ended.code, Some(2), "{ended:?}");
        let limit = format!("at most {days}d");
        assert!(
            ended.stderr.contains(flag) && ended.stderr.contains(&limit),
            "{ended:?}"
        );
    }
    assert_eq!(fake.run("token create ci --valid 730d").code, Some(0));
}
