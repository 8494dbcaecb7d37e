//! Checks that NTP cannot change the rate of the clock by more than the drift margin covers.
//!
//! NTP corrects the time by slewing, which also affects the monotonic clocks that measure leases. If a host is slowed and the
//! leader is sped up by the rate `r`, a lease ends in time only if `r <= margin / (2 * lease + margin)`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use drover_proto::v1::{HostCheck, Settings};

const NAME: &str = "clock-rate";
const CHRONY_PROGRAMS: [&str; 2] = ["usr/sbin/chronyd", "usr/bin/chronyd"];
const CHRONY_CONFIGS: [&str; 2] = ["etc/chrony/chrony.conf", "etc/chrony.conf"];
/// The default of `maxslewrate` in chrony.conf(5).
const CHRONY_DEFAULT_PPM: f64 = 83_333.0;
/// Still corrects an error of one second within two minutes.
const RECOMMENDED_PPM: u64 = 10_000;
/// Bounds the work if configuration files include each other.
const FILES_MAX: usize = 64;
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Checks the kernel's current slew, and the slew that chrony permits if it is installed below `root`.
pub(super) fn check(settings: &Settings, slew_ppm: Option<u64>, root: &Path) -> HostCheck {
    let span_ms = settings
        .lease_ms
        .saturating_mul(2)
        .saturating_add(settings.drift_margin_ms);
    let safe_ppm = settings.drift_margin_ms.saturating_mul(1_000_000) / span_ms.max(1);
    let wanted_ppm = RECOMMENDED_PPM.min(safe_ppm / 2);
    let chrony = chrony_limit(root).filter(|(_, ppm)| *ppm > safe_ppm as f64);
    let finding = match (slew_ppm, &chrony) {
        (Some(ppm), _) if ppm > safe_ppm => format!("the clock is being slewed by {ppm} ppm"),
        (_, Some((_, ppm))) => format!("chrony may slew the clock by {ppm:.0} ppm"),
        (Some(ppm), None) => {
            return HostCheck::ok(
                NAME,
                format!("the clock is slewed by {ppm} ppm; the drift margin covers {safe_ppm} ppm"),
            );
        }
        (None, None) => return HostCheck::warning(NAME, "not checked: adjtimex failed", "see `timedatectl`"),
    };
    let remedy = match chrony {
        Some((config, _)) => format!(
            "echo 'maxslewrate {wanted_ppm}' >> {}; systemctl restart chronyd",
            config.display()
        ),
        None => format!("limit the slew rate of the time service to {wanted_ppm} ppm, and restart it"),
    };
    let message = format!(
        "{finding}, but the drift margin covers only {safe_ppm} ppm, so a VM could run twice in a failover"
    );
    HostCheck::warning(NAME, message, remedy)
}

/// Chrony's configuration file and its `maxslewrate` in ppm. `None` if chrony is not installed.
fn chrony_limit(root: &Path) -> Option<(PathBuf, f64)> {
    let find = |paths: [&str; 2]| {
        paths
            .into_iter()
            .map(|path| root.join(path))
            .find(|path| path.exists())
    };
    let config = find(CHRONY_PROGRAMS).and(find(CHRONY_CONFIGS))?;
    let mut files_left = FILES_MAX;
    let ppm = rate_in_file(&config, &mut files_left).unwrap_or(CHRONY_DEFAULT_PPM);
    Some((config, ppm))
}

fn rate_in_file(path: &Path, files_left: &mut usize) -> Option<f64> {
    *files_left = files_left.checked_sub(1).filter(|_| path.is_file())?;
    let mut bytes = Vec::new();
    File::open(path)
        .ok()?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .ok()?;
    rate_in_text(&String::from_utf8_lossy(&bytes), files_left)
}

/// The last `maxslewrate` in a configuration and in the files that it includes.
fn rate_in_text(text: &str, files_left: &mut usize) -> Option<f64> {
    text.lines().rev().find_map(|line| {
        let mut words = line.split_whitespace();
        let included = match words.next()?.to_ascii_lowercase().as_str() {
            "maxslewrate" => return words.next()?.parse().ok().filter(|ppm: &f64| *ppm >= 0.0),
            "confdir" => matching_files(words.map(Path::new), "*.conf"),
            "include" => {
                let pattern = Path::new(words.next()?);
                matching_files(pattern.parent(), pattern.file_name()?.to_str()?)
            }
            _ => return None,
        };
        included
            .values()
            .rev()
            .find_map(|path| rate_in_file(path, files_left))
    })
}

/// The files whose names match `pattern`, which may have one `*`, by name. For each name, the first folder counts.
fn matching_files<'a>(
    folders: impl IntoIterator<Item = &'a Path>,
    pattern: &str,
) -> BTreeMap<String, PathBuf> {
    let mut files = BTreeMap::new();
    for entry in folders.into_iter().flat_map(fs::read_dir).flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_match = match pattern.split_once('*') {
            Some((start, end)) => {
                !name.starts_with('.') && name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
            }
            None => name == pattern,
        };
        if is_match {
            files.entry(name).or_insert_with(|| entry.path());
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CheckResult;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn settings(drift_margin_ms: u64) -> Settings {
        Settings {
            lease_ms: 5_000,
            drift_margin_ms,
            ..Settings::default()
        }
    }

    #[test]
    fn tolerated_slew_follows_the_drift_margin() {
        let root = tempfile::tempdir().unwrap();
        let result = |margin_ms, ppm| check(&settings(margin_ms), Some(ppm), root.path()).result();
        assert_eq!(result(500, 47_619), CheckResult::Ok);
        assert_eq!(result(500, 47_620), CheckResult::Warning);
        assert_eq!(result(1_000, 83_333), CheckResult::Ok);
    }

    #[test]
    fn installed_chrony_needs_a_slew_limit() {
        let root = tempfile::tempdir().unwrap();
        let warns_after = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text.replace("ROOT", root.path().to_str().unwrap())).unwrap();
            check(&settings(500), Some(0), root.path())
                .remedy
                .contains("maxslewrate 10000")
        };
        assert!(!warns_after("etc/chrony.conf", "confdir ROOT/a ROOT/b"));
        assert!(warns_after("usr/sbin/chronyd", ""));
        assert!(warns_after("b/1.conf.old", "maxslewrate 1000"));
        assert!(!warns_after("b/1.conf", "maxslewrate 1000"));
        assert!(
            warns_after("a/1.conf", "include ROOT/etc/*.conf"),
            "it hides b/1.conf, and loops"
        );
        assert!(!warns_after("b/2.conf", "include ROOT/b/1.conf.old"));
        assert!(warns_after("a/3.conf", "maxslewrate 1e5"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn last_valid_maxslewrate_counts(
            ppm: u32,
            noise in "((.{0,30}|[#!;%] ?maxslewrate 7|maxslewrate( nan| -1| x)?|include|confdir)\n){0,6}",
        ) {
            let text = format!("maxslewrate 5\n{noise} MaxSlewRate\t{ppm}\r\n{noise}");
            prop_assert_eq!(rate_in_text(&text, &mut 0), Some(f64::from(ppm)));
        }
    }
}
