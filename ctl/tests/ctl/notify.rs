//! `ctl notify`, and the silences of `ctl alert`.

use drover_proto::v1;

use crate::fake::Fake;

#[test]
fn notify_add_reads_the_credentials_and_set_sends_only_the_given_settings() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    let file = fake.dir.path().join("smtp.txt");
    std::fs::write(&file, "\u{feff}Username = ada\r\nPassword = \"hush #1\"\r\n").unwrap();
    let added = fake.run(&format!(
        "notify add ops mailto:ops@example.com --smtp smtp.example.com:587 --credentials {}",
        file.display()
    ));
    assert_eq!(
        added.stdout,
        "target ops added; its server accepted a test message\n"
    );
    let sent = fake.state().notify_target.take().unwrap();
    assert_eq!(
        (sent.replace, sent.smtp_server()),
        (false, "smtp.example.com:587")
    );
    let login = sent.credentials.unwrap();
    assert_eq!(
        (login.username.as_str(), login.password.as_str()),
        ("ada", "hush #1")
    );

    assert_eq!(
        fake.run("notify set ops --severity critical --no-credentials --skip-test")
            .code,
        Some(0)
    );
    let sent = fake.state().notify_target.take().unwrap();
    let expected = v1::SetNotifyTargetRequest {
        request_id: sent.request_id.clone(),
        name: "ops".into(),
        replace: true,
        skip_test: true,
        severity: Some(v1::Severity::Critical.into()),
        credentials: Some(v1::NotifyCredentials::default()),
        ..Default::default()
    };
    assert_eq!(sent, expected);
}

#[test]
fn notify_set_needs_a_setting() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    let refused = fake.run("notify set ops --skip-test");
    assert_eq!(refused.code, Some(2));
    assert!(refused.stderr.contains("specify a setting"), "{refused:?}");
    assert!(fake.state().notify_target.is_none());
}

#[test]
fn notify_list_explains_a_failing_target() {
    let listed = Fake::start().run("notify list");
    assert!(listed.stdout.contains("failing"), "{listed:?}");
    let note = "chat: failing since 1970-01-01T00:00:01.000Z: connection refused";
    assert!(listed.stderr.contains(note), "{listed:?}");
}

#[test]
fn alert_silence_takes_days_and_needs_a_duration() {
    let fake = Fake::start();
    fake.state().feature_level = 4;
    assert_eq!(
        fake.run("alert silence host/host3 --for 2d --kind host_down")
            .stdout,
        "host/host3 (host_down) silenced until 1970-01-03T00:00:00.000Z\n"
    );
    assert_eq!(fake.run("alert silence host/host3").code, Some(2));
}
