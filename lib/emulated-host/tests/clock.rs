//! The clock of an emulated host.

use std::process::Command;

use drover_capabilities::{Capability, require};

/// Linux registers the clock source `tsc` after it has compared the TSC with the HPET for a second.
const AWAIT_CALIBRATION: &str = "until dmesg | grep -q 'clocksource: tsc: '; do sleep 0.2; done; dmesg";

fn number_after(log: &str, prefix: &str) -> f64 {
    log.split_once(prefix)
        .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok())
        .unwrap_or_else(|| panic!("no number after {prefix:?} in:\n{log}"))
}

#[test]
fn the_kernel_is_told_the_true_tsc_rate() {
    if !require(&[Capability::EmulatedHost]) {
        return;
    }
    for options in [&[][..], &["--count-instructions"]] {
        let output = Command::new(env!("CARGO_BIN_EXE_drover-emulated-host"))
            .args(["run", "--memory", "256", "--limit", "120"])
            .args(options)
            .args(["--", "sh", "-c", AWAIT_CALIBRATION])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let log = String::from_utf8_lossy(&output.stdout);
        let told_mhz = number_after(&log, "tsc_early_khz=") / 1000.0;
        let measured_mhz = number_after(&log, "Refined TSC clocksource calibration:");
        assert!(
            (told_mhz / measured_mhz - 1.0).abs() < 0.001,
            "{options:?}: told {told_mhz} MHz, measured {measured_mhz} MHz"
        );
    }
}
