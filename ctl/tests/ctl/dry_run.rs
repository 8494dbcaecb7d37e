//! `--dry-run` of migrations and of other changes: what it prints, and the exit codes that scripts go by.

use drover_proto::v1;

use crate::fake::Fake;

fn reported() -> v1::MigrationForecast {
    v1::MigrationForecast {
        vm: "vm1".into(),
        from: "host1".into(),
        to: "host2".into(),
        findings: vec![v1::PreflightCheck {
            check: "host_up".into(),
            passed: true,
            message: "host2 is up".into(),
            code: String::new(),
            details: Vec::new(),
        }],
        forecast: Some(v1::Forecast {
            converges: true,
            max_downtime_ms: 100,
            total_ms: 1_200,
            blackout_us: 30_000,
            total_range_ms: Some(v1::ForecastRange {
                low: 600,
                high: 2_400,
            }),
            blackout_range_us: Some(v1::ForecastRange {
                low: 15_000,
                high: 60_000,
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn reason(code: &str) -> Option<v1::Reason> {
    Some(v1::Reason {
        code: code.into(),
        message: "so it is".into(),
        details: Vec::new(),
    })
}

#[test]
fn a_dry_run_ends_as_the_migration_would_and_starts_none() {
    let fake = Fake::start();
    let outcome = |forecast: v1::MigrationForecast| {
        fake.state().forecast = Some(forecast);
        fake.run("migrate vm1 host2 --dry-run -o json")
    };
    let works = outcome(reported());
    assert_eq!(works.code, Some(0), "{works:?}");
    for key in ["feasible", "works"] {
        assert_eq!(works.json()[key], true, "{key}");
    }

    let mut stuck = reported();
    let forecast = stuck.forecast.get_or_insert_default();
    forecast.converges = false;
    forecast.reason = reason("no_convergence");
    let stuck = outcome(stuck);
    assert_eq!(stuck.code, Some(6), "{stuck:?}");
    assert_eq!(stuck.json()["forecast"]["reason"]["code"], "no_convergence");

    for (code, exit) in [
        ("no_host_fits", 4),
        ("host_not_found", 3),
        ("invalid_argument", 2),
    ] {
        let refused = outcome(v1::MigrationForecast {
            refusal: reason(code),
            forecast: None,
            ..reported()
        });
        assert_eq!(refused.code, Some(exit), "{refused:?}");
        assert_eq!(
            refused.json()["refusal"]["code"],
            code,
            "the findings are shown all the same"
        );
        assert!(refused.stderr.contains(code));
    }
    let unknown = outcome(v1::MigrationForecast {
        unknown: reason("host_unreachable"),
        forecast: None,
        ..reported()
    });
    assert_eq!(unknown.code, Some(5), "{unknown:?}");
    assert_eq!(fake.calls("migrate_vm"), 0, "a dry run moves nothing");
    assert_eq!(fake.run("migrate vm9 host2 --dry-run --detach").code, Some(2));
}

#[test]
fn a_dry_run_is_a_table_of_findings_and_figures() {
    let fake = Fake::start();
    fake.state().forecast = Some(reported());
    let shown = fake.run("migrate vm1 host2 --dry-run");
    for line in [
        "ok",
        "host_up: host2 is up",
        "converges below 100 ms",
        "1.2 s (600 ms to 2.4 s)",
        "30.0 ms (15.0 ms to 60.0 ms)",
    ] {
        assert!(shown.stdout.contains(line), "{line:?} is not in {}", shown.stdout);
    }
    assert_eq!(fake.run("migrate vm1 host2 --dry-run --quiet").stdout, "");
}

#[test]
fn the_dry_run_of_a_stopped_vm_ends_as_its_move_would() {
    let fake = Fake::start();
    let finding = |check: &str, code: &str| v1::PreflightCheck {
        check: check.into(),
        passed: code.is_empty(),
        code: code.into(),
        ..Default::default()
    };
    for (code, exit) in [("", 0), ("host_not_found", 3)] {
        fake.state().forecast = Some(v1::MigrationForecast {
            findings: vec![finding("state", "vm_state"), finding("move", code)],
            refusal: reason("vm_state"),
            forecast: None,
            ..reported()
        });
        let ended = fake.run("migrate vm1 host2 --dry-run -o json");
        assert_eq!(ended.code, Some(exit), "{ended:?}");
        assert_eq!(ended.json()["feasible"], exit == 0);
        assert!(!ended.stdout.contains("vm_state"), "{ended:?}");
    }
}

#[test]
fn a_change_with_dry_run_is_sent_only_as_one_and_nothing_is_awaited() {
    let fake = Fake::start();
    fake.state().feature_level = 5;
    for (line, method) in [
        ("vm start vm1", "StartVm"),
        ("vm delete vm1 --purge", "DeleteVm"),
        ("volume create data --size 1GiB", "CreateVolume"),
        ("cluster shutdown", "ShutdownCluster"),
        ("cluster set balance on", "SetPolicy"),
        ("token create ci", "CreateToken"),
        ("host drain host1 --abort", "AbortDrain"),
    ] {
        let ended = fake.run(&format!("{line} --dry-run"));
        let expected = format!(
            "vm/vm1 method: - -> {method}\ndry run: the request would be accepted; nothing was changed\n"
        );
        assert_eq!(
            (ended.code, ended.stdout.as_str()),
            (Some(0), expected.as_str()),
            "{ended:?}"
        );
        assert_eq!(fake.state().calls.last().unwrap().0, "dry_run", "{line}");
    }
    for call in [
        "start_vm",
        "delete_vm",
        "create_volume",
        "shutdown_cluster",
        "set_policy",
        "create_token",
        "abort_drain",
    ] {
        assert_eq!(fake.calls(call), 0, "{call}");
    }
    let result = fake.run("vm stop vm1 --dry-run -o json").json();
    assert_eq!(result["dry_run"]["changes"][0]["new"], "StopVm");
    assert!(result["spec"].is_object(), "{result}");
}

#[test]
fn a_command_without_a_dry_run_does_nothing() {
    let fake = Fake::start();
    for line in [
        "image delete probe",
        "cluster set --feature-level hold",
        "host set host1 --label rack=a --migration-bandwidth 100MiB",
        "host confirm-off host1 host2 --yes",
    ] {
        let ended = fake.run(&format!("{line} --dry-run"));
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(ended.stderr.contains("--dry-run"), "{ended:?}");
    }
    assert_eq!(fake.calls("dry_run"), 0);

    fake.state().unknown_calls.push("dry_run");
    let ended = fake.run("vm stop vm1 --dry-run");
    assert!(ended.stderr.contains("too old"), "{ended:?}");
    assert_eq!(fake.calls("stop_vm"), 0);
}
