//! Why a drain takes long although no VM is stuck. The drain's record does not say; the host's migrations do.

use drover_proto::v1::{self, DrainPhase, MigrationPhase};

use crate::commands::Session;

/// A sentence for each migration that holds up the drain of `host`. None if the migrations cannot be read.
pub async fn read(session: &Session, host: &v1::Host) -> Vec<String> {
    let drain = host
        .drain
        .as_ref()
        .filter(|drain| drain.phase() == DrainPhase::Moving);
    let (Some(spec), Some(_)) = (&host.spec, drain) else {
        return Vec::new();
    };
    let migrations = session.client.migrations("").await.unwrap_or_default();
    let leaving = migrations.iter().filter(|migration| migration.from == spec.name);
    leaving.filter_map(delay).collect()
}

fn delay(migration: &v1::Migration) -> Option<String> {
    let v1::Migration { id, vm, from, to, .. } = migration;
    if migration.phase() == MigrationPhase::PostCopy {
        return Some(format!(
            "{vm} runs on {to}, but post-copy {id} still sends its memory; the VM would be lost without {from}"
        ));
    }
    None
}
