//! Maintenance runs and their schedule, in tables and sentences.

use drover_proto::v1;
use drover_views::{
    MaintenanceHostView, MaintenanceOptionsView, MaintenanceRunView, MaintenanceStep, OnStuck,
    ScheduledMaintenanceView,
};
use serde::Serialize;

use super::cell::{dash, joined_or};
use crate::output::{Tabular, list_text};
use crate::units::{duration_option, instant};

/// A run in a list. Its JSON is that of the run.
#[derive(Serialize)]
#[serde(transparent)]
pub struct RunRow {
    #[serde(skip)]
    number: String,
    run: MaintenanceRunView,
}

impl From<v1::MaintenanceRun> for RunRow {
    fn from(run: v1::MaintenanceRun) -> Self {
        Self {
            number: run.number.to_string(),
            run: run.into(),
        }
    }
}

impl Tabular for RunRow {
    const HEAD: &'static [&'static str] = &[
        "RUN", "STATE", "KIND", "HOSTS", "REBOOTED", "BY", "STARTED", "ENDED",
    ];

    fn id(&self) -> &str {
        &self.number
    }

    fn row(&self) -> Vec<String> {
        let (run, hosts) = (&self.run, &self.run.hosts);
        let is_done = |entry: &&MaintenanceHostView| {
            matches!(entry.step, MaintenanceStep::Done | MaintenanceStep::UpToDate)
        };
        vec![
            self.number.clone(),
            run.state.to_string(),
            if run.exec { "exec" } else { "update" }.to_owned(),
            format!("{}/{}", hosts.iter().filter(is_done).count(), hosts.len()),
            hosts.iter().filter(|entry| entry.rebooted).count().to_string(),
            run.requested_by.clone(),
            instant(run.started_ms),
            dash(run.ended_ms.map(instant).as_deref()),
        ]
    }
}

impl Tabular for MaintenanceHostView {
    const HEAD: &'static [&'static str] = &["HOST", "STEP", "SINCE", "SUMMARY"];

    fn id(&self) -> &str {
        &self.host
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.host.clone(),
            self.step.to_string(),
            instant(self.step_since_ms),
            self.summary.clone(),
        ]
    }
}

/// A run in full.
pub fn run_text(run: &MaintenanceRunView) -> String {
    let mut lines = vec![run.summary.clone()];
    lines.extend(run.reason.iter().map(|why| format!("reason: {}", why.line())));
    lines.extend(run.remedy.iter().map(|remedy| format!("remedy: {remedy}")));
    for entry in &run.hosts {
        lines.extend(entry.output.iter().map(|output| output_text(&entry.host, output)));
    }
    format!("{}\n\n{}", lines.join("\n"), list_text(&run.hosts))
}

/// The output of a host's update program or command. It is indented, so that no line passes for one of `ctl`.
pub fn output_text(host: &str, output: &str) -> String {
    let lines = output.split(['\r', '\n']).filter(|line| !line.is_empty());
    lines.fold(format!("output of {host}:"), |text, line| text + "\n  " + line)
}

/// The schedule and its next run.
pub fn schedule_text(view: &ScheduledMaintenanceView) -> String {
    let Some(schedule) = &view.schedule else {
        return "no runs are scheduled".to_owned();
    };
    let next = (schedule.next_run_ms).map_or_else(String::new, |ms| format!("; next run: {}", instant(ms)));
    format!(
        "schedule: {} at {} in time zone {}, with a window of {}{next}\noptions: {}",
        joined_or(&schedule.days, ",", "every day"),
        schedule.time,
        schedule.time_zone,
        duration_option(schedule.window_ms),
        options_text(&schedule.options)
    )
}

/// The options as they are typed.
fn options_text(options: &MaintenanceOptionsView) -> String {
    let list = |flag, hosts: &[String]| (!hosts.is_empty()).then(|| format!("{flag} {}", hosts.join(",")));
    let words = [
        list("--hosts", &options.hosts),
        options.label.as_ref().map(|label| format!("--label {label}")),
        list("--skip", &options.skip),
        (options.parallel > 1).then(|| format!("--parallel {}", options.parallel)),
        (options.on_stuck != OnStuck::Fail).then(|| format!("--on-stuck {}", options.on_stuck)),
        options.ignore_ceph.then(|| "--ignore-ceph".to_owned()),
        options.rotate.then(|| "--rotate".to_owned()),
        options.with_drover.then(|| "--with-drover".to_owned()),
        Some(format!("--timeout {}", duration_option(options.timeout_ms))),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
