//! A controller that was restarted at a new address can win an election before `ctl controller move` has told the others.
//! They could forward nothing to it, not even that command. So such a leader records its address itself.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::members::Members;
use super::peer::{Peer, peers_of};
use super::peer_calls::PeerCalls;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Checks only when a leadership begins, so that a move which is announced in advance stays.
pub(crate) async fn run(
    me: Peer,
    members: Members,
    mut calls: PeerCalls,
    mut leading: watch::Receiver<Option<u64>>,
) {
    while leading.changed().await.is_ok() {
        while leading.borrow().is_some() {
            let stored = members.raft.metrics().borrow().membership_config.clone();
            // A member that replaces this one may have the same name, and `relocate` would move that one.
            let named = peers_of(stored.membership()).filter(|peer| peer.name == me.name);
            let recorded = named
                .last()
                .filter(|peer| peer.id == me.id && peer.addr != me.addr);
            let Some(recorded) = recorded else { break };
            // The configuration may be the one that is outdated.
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
