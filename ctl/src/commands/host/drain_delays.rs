//! Why a drain takes long although no VM is stuck. The drain's record does not say; the host's migrations do.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use drover_proto::v1::{self, DrainPhase, MigrationPhase};

use crate::commands::Session;

/// Between two reads of the migrations, whose list is long.
const READ_INTERVAL: Duration = Duration::from_secs(3);

/// The delays of one drain, for a caller that asks often.
#[derive(Default)]
pub struct Delays(RefCell<Option<(Instant, Vec<String>)>>);

impl Delays {
    /// Like [`read`], but reuses a recent answer.
    pub async fn read(&self, session: &Session, host: &v1::Host) -> Vec<String> {
        let known = self.0.borrow().clone();
        if let Some((_, delays)) = known.filter(|(at, _)| at.elapsed() < READ_INTERVAL) {
            return delays;
        }
        let delays = read(session, host).await;
        self.0.replace(Some((Instant::now(), delays.clone())));
        delays
    }
}

/// A sentence for each migration that holds up the drain of `host`. None if the migrations cannot be read.
pub async fn read(session: &Session, host: &v1::Host) -> Vec<String> {
    let drain = host
        .drain
        .as_ref()
        .filter(|drain| drain.phase() == DrainPhase::Moving);
    let (Some(spec), Some(drain)) = (&host.spec, drain) else {
        return Vec::new();
    };
    let migrations = session.client.migrations("").await.unwrap_or_default();
    let leaving = migrations.iter().filter(|migration| migration.from == spec.name);
    leaving
        .filter_map(|migration| delay(migration, drain.deadline_ms))
        .collect()
}

fn delay(migration: &v1::Migration, deadline_ms: u64) -> Option<String> {
    let v1::Migration { id, vm, from, to, .. } = migration;
    if migration.phase() == MigrationPhase::PostCopy {
        return Some(format!(
            "{vm} runs on {to}, but post-copy {id} still sends its memory; the VM would be lost without {from}"
        ));
    }
    let progress = migration.progress.as_ref()?;
    let mib_s = migration.options?.bandwidth_mib_s;
    let mib = progress.bytes_sent.saturating_add(progress.bytes_remaining) >> 20;
    let end_ms = migration
        .created_ms
        .saturating_add((mib * 1_000).checked_div(mib_s)?);
    (migration.phase() == MigrationPhase::PreCopy && end_ms > deadline_ms).then(|| {
        format!(
            "migration {id} of {vm} is limited to {mib_s} MiB/s and may miss the deadline; to start it again without that \
             limit, run `ctl vm set {vm} --migration-bandwidth unlimited`, then `ctl migration cancel {id}`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_that_is_too_low_for_the_deadline_is_a_delay() {
        let limited = |bandwidth_mib_s| v1::Migration {
            id: "m1".to_owned(),
            phase: MigrationPhase::PreCopy.into(),
            options: Some(v1::MigrationOptions {
                bandwidth_mib_s,
                ..Default::default()
            }),
            progress: Some(v1::Progress {
                bytes_remaining: 120 << 20,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(
            delay(&limited(1), 60_000)
                .unwrap()
                .ends_with("`ctl migration cancel m1`")
        );
        assert_eq!(delay(&limited(2), 60_000), None);
        assert_eq!(delay(&limited(0), 60_000), None);
    }
}
