//! A controller that was restarted at a new address can win an election before `ctl controller move` has told the others.
//! They could forward nothing to it, not even that command. So such a leader records its address itself.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::members::Members;
use super::peer::{Peer, peers_of};
use super::peer_calls::PeerCalls;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Corrects the leader's recorded address. Runs only on becoming leader, so a move announced in advance is not undone.
pub(crate) async fn run(
    me: Peer,
    members: Members,
    mut calls: PeerCalls,
    mut leading: watch::Receiver<Option<u64>>,
) {
    while leading.changed().await.is_ok() {
        while leading.borrow().is_some() {
            let stored = members.raft.metrics().borrow().membership_config.clone();
            // This member's replacement may have the same name, and `relocate` would then move the replacement.
            let named = peers_of(stored.membership()).filter(|peer| peer.name == me.name);
            let recorded = named
                .last()
                .filter(|peer| peer.id == me.id && peer.addr != me.addr);
            let Some(recorded) = recorded else { break };
            // If the recorded address works, keep it: the configuration file may be outdated instead.
            if calls.reaches_itself(&recorded).await {
                break;
            }
            if calls.reaches_itself(&me).await && members.relocate(&me.name, &me.addr).await.is_ok() {
                tracing::warn!(
                    "changed the address of this controller from {} to {}",
                    recorded.addr,
                    me.addr
                );
                break;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
