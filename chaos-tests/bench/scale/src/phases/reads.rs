//! The reads whose cost grows with the cluster.

use std::time::Instant;

use anyhow::{Result, ensure};
use drover_proto::v1::{
    CreateTokenRequest, CreateUserRequest, DrainHostRequest, Role, RoleBinding, Token, User,
};
use futures_util::future::try_join_all;

use super::Bench;
use crate::report::Report;
use crate::users::{Client, Users};
use crate::{http, process, specs};

/// The requests that controller/web/src/pages/overview.tsx waits for. One page holds all hosts.
const OVERVIEW: [&str; 6] = [
    "/api/v1/session",
    "/api/v1/cluster?spare=true",
    "/api/v1/hosts?limit=1000",
    "/api/v1/vms?state=failed&limit=20",
    "/api/v1/vms?state=unknown&limit=20",
    "/api/v1/vms?state=pending&limit=20",
];
const VIEWER: &str = "viewer";

pub async fn reads(bench: &mut Bench) -> Result<()> {
    let token = viewer_token(&bench.users).await?;
    let browser = http::browser(bench.leader())?;
    let overview = try_join_all(OVERVIEW.map(|path| http::get(&browser, path, Some(&token))));
    let mut ctl = process::command(&bench.options.binaries.join("ctl"));
    ctl.arg("--context").arg(&bench.context).args(["vm", "list"]);
    let drain = DrainHostRequest {
        name: specs::host_name(0),
        ..DrainHostRequest::default()
    };
    let (users, report) = (&bench.users, &mut bench.report);
    let outcomes = [
        time(report, "vm_list_s", list_vms(ctl.into(), bench.vms)).await,
        time(report, "overview_s", overview).await,
        time(report, "drain_plan_s", users.call(drain, Client::plan_drain)).await,
        time(report, "metrics_s", http::get(&users.channel(), "/metrics", None)).await,
        time(
            report,
            "vm_metrics_s",
            http::get(&users.channel(), "/metrics/vms", None),
        )
        .await,
    ];
    outcomes.into_iter().collect()
}

async fn time<T>(report: &mut Report, name: &str, read: impl Future<Output = Result<T>>) -> Result<()> {
    let began = Instant::now();
    let outcome = read.await;
    report.set(name, outcome.is_ok().then(|| began.elapsed().as_secs_f64()));
    outcome.map(drop)
}

async fn list_vms(mut ctl: tokio::process::Command, vms: usize) -> Result<()> {
    let output = ctl.kill_on_drop(true).output().await?;
    ensure!(
        output.status.success(),
        "ctl vm list: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let lines = String::from_utf8_lossy(&output.stdout).lines().count();
    ensure!(lines >= vms, "ctl vm list printed {lines} lines for {vms} VMs");
    Ok(())
}

async fn viewer_token(users: &Users) -> Result<String> {
    let roles = vec![RoleBinding {
        role: Role::Viewer.into(),
        vms: String::new(),
    }];
    let request = CreateUserRequest {
        request_id: users.request_id(),
        user: Some(User {
            name: VIEWER.into(),
            roles,
            ..User::default()
        }),
        password: String::new(),
    };
    users.call(request, Client::create_user).await?;
    let request = CreateTokenRequest {
        request_id: users.request_id(),
        token: Some(Token {
            user: VIEWER.into(),
            ..Token::default()
        }),
        ..CreateTokenRequest::default()
    };
    Ok(users.call(request, Client::create_token).await?.text)
}
