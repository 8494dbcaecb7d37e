//! A dry run of a migration in full.

use drover_views::units::{bytes, micros, millis};
use drover_views::{BandwidthSource, DryRunView, ForecastView};

use super::cell::dash;
use crate::output::Detailed;

fn outlook(forecast: &ForecastView) -> String {
    let allowed = forecast.max_downtime_ms;
    if let Some(ms) = forecast.post_copy_ms {
        return format!("converges by post-copy, which takes {}", millis(ms));
    }
    match (
        forecast.converges,
        forecast.throttle_percent,
        forecast.needed.throttle_percent,
    ) {
        (true, 0, _) => format!("converges below {allowed} ms"),
        (true, percent, _) => format!("converges below {allowed} ms by throttling to {percent} %"),
        (false, _, Some(percent)) => {
            format!("will not converge below {allowed} ms without throttling to {percent} %")
        }
        (false, ..) => format!("will not converge below {allowed} ms"),
    }
}

/// What would do, as options where it is one.
fn remedies(forecast: &ForecastView) -> Option<String> {
    let needed = &forecast.needed;
    let remedies: Vec<String> = [
        needed
            .throttle_percent
            .map(|percent| format!("--throttle {percent}")),
        needed.max_downtime_ms.map(|ms| format!("--max-downtime {ms}ms")),
        needed
            .bandwidth_bytes_per_s
            .map(|rate| format!("a bandwidth of {}/s", bytes(rate))),
    ]
    .into_iter()
    .flatten()
    .collect();
    (!remedies.is_empty()).then(|| remedies.join("; or "))
}

fn course(forecast: &ForecastView, limit_mib_s: Option<u64>) -> Vec<(&'static str, String)> {
    let watched = forecast.windows.last().map_or(0, |window| window.us);
    let source = match forecast.bandwidth_source {
        _ if limit_mib_s == Some(forecast.bandwidth_bytes_per_s >> 20) => "the bandwidth limit",
        BandwidthSource::Measured => "measured in previous migrations between the hosts",
        BandwidthSource::Assumed => "assumed, because no migration has measured this link yet",
    };
    let mut fields = vec![
        (
            "guest memory",
            format!(
                "{}, {} populated",
                bytes(forecast.memory_bytes),
                bytes(forecast.populated_bytes)
            ),
        ),
        (
            "guest writes",
            format!(
                "{}/s, {} of its memory within {}",
                bytes(forecast.dirty_bytes_per_s),
                bytes(forecast.working_set_bytes),
                micros(watched)
            ),
        ),
        (
            "bandwidth",
            format!("{}/s, {source}", bytes(forecast.bandwidth_bytes_per_s)),
        ),
        ("outlook", outlook(forecast)),
        (
            if forecast.converges {
                "total"
            } else {
                "aborted after"
            },
            forecast.total(),
        ),
        (
            "sent",
            format!("{} in {} rounds", bytes(forecast.bytes), forecast.rounds),
        ),
        ("blackout", forecast.blackout()),
    ];
    if forecast.disk_bytes > 0 {
        let disks = format!("{} in {}", bytes(forecast.disk_bytes), millis(forecast.disk_ms));
        fields.push(("disks", disks));
    }
    if let Some(reason) = &forecast.reason {
        fields.push(("reason", reason.line()));
    }
    if let Some(remedies) = remedies(forecast) {
        fields.push(("remedies", remedies));
    }
    fields
}

impl Detailed for DryRunView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("vm", self.vm.clone()),
            ("from", dash(self.from.as_deref())),
            ("to", dash(self.to.as_deref())),
        ];
        for finding in &self.findings {
            let label = if finding.passed { "ok" } else { "refused" };
            let code = finding
                .code
                .as_ref()
                .map(|code| format!(" [{code}]"))
                .unwrap_or_default();
            fields.push((label, format!("{}: {}{code}", finding.check, finding.message)));
        }
        if let Some(unknown) = &self.unknown {
            fields.push(("unknown", unknown.line()));
        }
        if let Some(forecast) = &self.forecast {
            fields.extend(course(forecast, self.options.bandwidth_mib_s));
        }
        if let Some(seconds) = self.network_delay_s {
            let what = format!(
                "none for {seconds} s after the move: its bridge there uses spanning tree (`ctl host show` has the remedy)"
            );
            fields.push(("guest's network", what));
        }
        fields
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    fn reported() -> v1::MigrationForecast {
        v1::MigrationForecast {
            vm: "vm1".into(),
            from: "host1".into(),
            to: "host2".into(),
            findings: vec![v1::PreflightCheck {
                check: "memory".into(),
                passed: true,
                message: "host2 has 768 MiB free of 1024 MiB, 256 MiB are needed".into(),
                code: String::new(),
                details: Vec::new(),
            }],
            forecast: Some(v1::Forecast {
                converges: false,
                max_downtime_ms: 100,
                max_downtime_ms_needed: 240,
                throttle_percent_needed: 60,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_dry_run_says_what_would_do_where_it_does_not_converge() {
        let view = DryRunView::from(reported());
        assert!(!view.feasible);
        let fields = view.fields();
        let value = |label: &str| {
            fields
                .iter()
                .find(|(name, _)| *name == label)
                .map(|(_, value)| value.as_str())
        };
        assert_eq!(
            value("outlook"),
            Some("will not converge below 100 ms without throttling to 60 %")
        );
        assert_eq!(value("remedies"), Some("--throttle 60; or --max-downtime 240ms"));
        assert_eq!(
            value("ok"),
            Some("memory: host2 has 768 MiB free of 1024 MiB, 256 MiB are needed")
        );
    }
}
