//! The replicated log, as the rest of the controller uses it: propose commands, make linearizable reads, and watch
//! changes. The only user of openraft; its types stay inside this module.
//!
//! ```text
//!   propose ─▶ openraft ─▶ Log (drover_storage) ──────▶ disk
//!                 │  ▲
//!                 │  └── Network ◀── mutual TLS ──▶ RaftService of the peers
//!                 ▼
//!              StateMachine ─▶ drover_state::apply ─▶ State ─▶ read, changed
//! ```
//!
//! See docs/internals/consensus.md.

mod campaign;
mod channels;
mod compare;
mod confirmation;
mod contacts;
mod disk;
mod disk_monitor;
mod election;
mod fatal_error;
mod formation;
mod freshness;
mod highest_vote;
mod lead;
mod levels;
mod link_exchange;
mod link_reports;
mod log;
pub(crate) mod log_time;
mod members;
mod network;
mod newcomer;
mod own_address;
mod peer;
mod peer_calls;
mod proposal_queue;
mod proposer;
mod quiet;
mod read_index;
mod resign;
mod service;
mod start;
mod state_machine;
mod types;
mod unapplied;
mod wakeups;
mod watchdog;
mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use drover_pki::{Credentials, Validity};
use drover_proto::revocation::CONTROLLER;
use drover_proto::{ApiError, Code, v1};
use drover_state::levels::level_of;
use drover_state::{State, Topic};
use drover_storage::LogStore;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(crate) use self::fatal_error::is_transient;
pub(crate) use self::formation::{Formation, name_formation};
pub(crate) use self::levels::is_held;
pub(crate) use self::link_reports::bounded_report;
pub use self::peer::Peer;
pub(crate) use self::proposer::Timed;
pub use self::service::RaftService;
pub(crate) use self::service::only_controllers;
pub(crate) use self::wire::NOT_A_MEMBER;

use self::contacts::PeerContacts;
use self::election::Election;
use self::fatal_error::FatalError;
use self::members::Members;
use self::newcomer::Newcomer;
use self::peer::{leader_of, peers_of};
use self::proposer::Proposer;
use self::read_index::{ReadIndex, await_applied};
use self::resign::Resignation;
use self::state_machine::Shared;
use self::types::{Metrics, Raft};
use self::wakeups::{Condition, Wakeup, uses_ceph};

/// How long a shutdown waits until openraft's tasks have closed the store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a hand-over of the leadership.
pub(crate) const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL: Duration = Duration::from_millis(2);

/// The Raft group's status for `GetCluster`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    /// The current term.
    pub term: u64,
    /// The last log index that this member has applied.
    pub applied: u64,
    /// The last log index that a snapshot has replaced on this member; 0 if none.
    pub purged: u64,
    /// The leader, if known.
    pub leader: Option<Peer>,
    /// All members with their roles. Only the leader reports `matched` and the role "unreachable".
    pub members: Vec<v1::Member>,
}

/// Raft's timing and log retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Interval of the leader's heartbeats.
    pub heartbeat_ms: u64,
    /// After this time without a heartbeat an election begins.
    pub election_min_ms: u64,
    /// The upper end of the election timeout; members use different values, so that they do not start at the same time.
    pub election_max_ms: u64,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    /// Entries that are kept behind a snapshot for slow followers.
    pub entries_kept: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat_ms: 150,
            election_min_ms: 900,
            election_max_ms: 1800,
            snapshot_every: 5_000,
            entries_kept: 1_000,
        }
    }
}

/// The configuration of a member.
pub struct Member {
    /// This member; one of `members`.
    pub me: Peer,
    /// The initial membership; ignored after the cluster was formed.
    pub members: Vec<Peer>,
    /// The cluster's id.
    pub cluster_id: String,
    /// The settings of a new cluster; defaults if absent.
    pub settings: Option<v1::Settings>,
    /// Raft's timing and log retention.
    pub tuning: Tuning,
    /// The member's certificate.
    pub credentials: Arc<Credentials>,
    /// The member's durable log store.
    pub store: Arc<dyn LogStore>,
    /// The id of the member's data folder.
    pub installation: String,
    /// Whether the cluster has admitted this member but its log is still empty.
    pub admitted: bool,
    /// Whether this member only joins an existing cluster and never forms a new cluster.
    pub only_joins: bool,
}

/// A handle of the replicated log. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    me: Peer,
    members: Vec<Peer>,
    cluster_id: String,
    tuning: Tuning,
    raft: Raft,
    shared: Arc<Shared>,
    read_index: ReadIndex,
    proposer: Proposer,
    leading: watch::Receiver<Option<u64>>,
    leader_id: watch::Receiver<Option<u64>>,
    contacts: Arc<PeerContacts>,
    fatal_error: FatalError,
    store: Weak<dyn LogStore>,
    election: Arc<Election>,
    newcomer: Arc<Newcomer>,
    formation: Formation,
    credentials: Arc<Credentials>,
    members_now: Members,
    resignation: Resignation,
    tasks: Mutex<JoinSet<()>>,
}

impl Consensus {
    /// Replicates `command` and returns its response. Sets `now_ms`.
    ///
    /// # Errors
    /// `no_leader` if this member does not lead (the message names the leader), or if no majority answers in time: then
    /// the outcome is unknown, and the same `request_id` may be sent again. `protocol_version` if a member is too old
    /// for the command, or the feature level is held below it. Otherwise the refusal of `apply`.
    pub async fn propose(&self, command: v1::Command) -> Result<v1::CommandResponse, ApiError> {
        Ok(self.propose_timed(command).await?.0)
    }

    /// [`Self::propose`] that also returns how long the command took in the queue and in the log.
    ///
    /// # Errors
    /// Like [`Self::propose`].
    pub(crate) async fn propose_timed(&self, mut command: v1::Command) -> Result<Timed, ApiError> {
        self.prepare(&mut command)?;
        self.inner.resignation.refuse_while_resigning()?;
        self.inner.proposer.propose_timed(command).await
    }

    /// Gives a command the form that it has in the log, except for its time.
    ///
    /// # Errors
    /// The command needs a feature level that is held, or that a member lacks.
    pub(crate) fn prepare(&self, command: &mut v1::Command) -> Result<(), ApiError> {
        self.read(|state| drover_state::prepare_messages(state, command));
        let level = command.kind.as_ref().map_or(0, level_of);
        if level > self.read(State::feature_level) {
            self.read(|state| levels::check_not_held(state, level))?;
            let levels = &self.inner.contacts.levels;
            levels.check_supported(level, &self.peers(), self.inner.me.id)?;
        }
        command.feature_level = level;
        Ok(())
    }

    /// [`Self::propose`] for the leader's own decisions.
    ///
    /// # Errors
    /// Like [`Self::propose`].
    pub(crate) async fn propose_as_leader(&self, kind: v1::command::Kind) -> Result<(), ApiError> {
        let command = v1::Command {
            caller: "leader".to_owned(),
            kind: Some(kind),
            ..v1::Command::default()
        };
        let answer = self.propose(command).await;
        answer.and_then(drover_state::into_result).map(drop)
    }

    /// Hands the leadership over, if this member has it. Takes as long as an election, and at most `within` more.
    ///
    /// # Errors
    /// No other member could take over, so this one continues to lead.
    pub async fn hand_over(&self, within: Duration) -> Result<(), ApiError> {
        self.inner.resignation.hand_over(within).await
    }

    /// Whether this member has stopped its heartbeats for a leadership transfer. It renews no leases meanwhile.
    pub fn is_handing_over(&self) -> bool {
        self.inner.resignation.is_silent()
    }

    /// Removes a member, or cancels an addition. The leader cannot remove itself: it hands over first, and the caller
    /// must ask the next leader.
    ///
    /// # Errors
    /// There is no controller of this name, or the cluster would lose its majority.
    pub async fn remove_member(&self, name: &str, by: &v1::Command) -> Result<(), ApiError> {
        if name == self.inner.me.name && self.peers().len() > 1 {
            self.hand_over(HAND_OVER_TIMEOUT).await?;
            return Err(ApiError::new(
                Code::NoLeader,
                "another controller is the leader now; ask it",
            ));
        }
        self.inner.members_now.remove(name, by).await
    }

    /// Revokes the certificates of removed members immediately, without waiting for the leader's background task.
    pub(crate) async fn revoke_former_members(&self) -> Result<(), ApiError> {
        self.inner.members_now.revoke_former().await
    }

    /// The members' certificates, as far as this leader knows them: see `Command.in_use`.
    pub(crate) fn member_certificates(&self) -> Vec<v1::CertificateInfo> {
        let of = |peer: Peer| match peer.id == self.inner.me.id {
            true => Arc::unwrap_or_clone(self.inner.credentials.certificate()),
            false => v1::CertificateInfo {
                owner: format!("{CONTROLLER}{}", peer.name),
                ..self.inner.contacts.levels.certificate(peer.id)
            },
        };
        self.peers().into_iter().map(of).collect()
    }

    /// Changes the address of a member.
    ///
    /// # Errors
    /// There is no controller of this name.
    pub async fn relocate_member(&self, name: &str, addr: &str) -> Result<(), ApiError> {
        self.inner.members_now.relocate(name, addr).await
    }

    /// The certificate of this controller.
    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        self.inner.credentials.clone()
    }

    /// Whether the member `name` has responded recently.
    pub fn answers(&self, name: &str) -> bool {
        let metrics = self.inner.raft.metrics().borrow().clone();
        let peers = self.peers();
        let mut named = peers.iter().filter(|peer| peer.name == name);
        named.any(|peer| self.role(&metrics, peer) != "unreachable")
    }

    /// Returns the new id when the cluster has admitted this controller, whose data folder is new.
    pub async fn admitted(&self) -> u64 {
        self.inner.newcomer.admitted().await
    }

    /// Waits for this member's first log entry; false if the member stops before.
    pub async fn has_entries(&self) -> bool {
        let mut metrics = self.inner.raft.metrics();
        // Also check `running_state`, because a stopped Raft reports entries that it failed to write.
        let has_entries =
            metrics.wait_for(|metrics| metrics.running_state.is_ok() && metrics.last_log_index.is_some());
        has_entries.await.is_ok()
    }

    /// The feature level that all members support, as far as known.
    pub fn common_feature_level(&self) -> u32 {
        self.inner.contacts.levels.common(&self.peers(), self.inner.me.id)
    }

    /// Whether the member `id` is older than the previous release. Only the leader's answer is current.
    pub(crate) fn is_too_old(&self, id: u64) -> bool {
        self.inner.contacts.levels.is_too_old(id)
    }

    /// Whether an administrator keeps the feature level from rising.
    pub fn holds_feature_level(&self) -> bool {
        self.read(is_held)
    }

    /// The members that vote. During a change, both the old and the new ones.
    pub(crate) fn voting_peers(&self) -> Vec<Peer> {
        let stored = self.inner.raft.metrics().borrow().membership_config.clone();
        let votes = |peer: &Peer| stored.voter_ids().any(|id| id == peer.id);
        peers_of(stored.membership()).filter(votes).collect()
    }

    /// The members according to the log, or to the configuration before the cluster is formed.
    pub fn peers(&self) -> Vec<Peer> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let peers: Vec<Peer> = peers_of(membership).collect();
        if peers.is_empty() {
            return self.inner.members.clone();
        }
        peers
    }

    /// Returns when [`Self::read`] on this member sees everything that was committed before this call. Concurrent
    /// callers share one round of messages, which starts after their calls.
    ///
    /// # Errors
    /// `no_leader` if this member does not lead, or could not confirm it in time.
    pub async fn linearize(&self) -> Result<(), ApiError> {
        let committed = self.confirm_lead().await?;
        await_applied(self.inner.shared.reach(committed)).await
    }

    /// The first half of [`Self::linearize`]: returns a log index that covers everything committed before this call.
    pub(crate) async fn confirm_lead(&self) -> Result<u64, ApiError> {
        self.inner.read_index.confirm().await
    }

    /// Reads a state in which the grants, identity, lease and terms of `host` reflect all entries up to `committed`, from
    /// [`Self::confirm_lead`]. The state may lack other entries, including those that only add a grant.
    ///
    /// # Errors
    /// `no_leader` if a needed entry is not applied in time. Otherwise the error of `look`.
    pub(crate) async fn read_for_host<R>(
        &self,
        host: &str,
        committed: u64,
        look: impl FnOnce(&State) -> Result<R, ApiError>,
    ) -> Result<R, ApiError> {
        await_applied(self.inner.shared.read_for_host(host, committed, look)).await?
    }

    /// Checks that the state is known to be at most 10 s old.
    ///
    /// # Errors
    /// `no_leader`, with the age of the state.
    pub fn check_fresh(&self) -> Result<(), ApiError> {
        let Inner {
            shared, tuning, raft, ..
        } = &*self.inner;
        if freshness::ignores_hung_disk() && lead::leading_term(&raft.metrics().borrow()).is_some() {
            return Ok(());
        }
        shared.freshness.check(
            shared.applied_index(),
            Duration::from_millis(tuning.election_max_ms),
        )
    }

    /// When this member was last caught up with the leader; `None` while its state is stale.
    pub(crate) fn current_at(&self) -> Option<Instant> {
        self.check_fresh().ok()?;
        if self.inner.leading.borrow().is_some() {
            return Some(Instant::now());
        }
        self.read_at(|applied, _| self.inner.shared.freshness.heard_at(applied))
    }

    /// Reads this member's applied state. `look` gets an immutable snapshot and does not block writers.
    pub fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        self.inner.shared.read(look)
    }

    /// The cluster's time, Unix milliseconds, for comparisons with the times in `state`. It does not follow steps of a wall
    /// clock: see `log_time`.
    pub fn now_ms(&self, state: &State) -> u64 {
        self.inner.shared.time.now_ms(state)
    }

    /// Each member's wall clock minus the cluster's time, in ms, by member id. Only the leader has values for peers.
    pub(crate) fn clock_skews_ms(&self, state: &State) -> BTreeMap<u64, i64> {
        self.inner.shared.time.skews_ms(state, self.inner.me.id)
    }

    /// Like [`Self::read`], with the index of the last applied entry.
    pub fn read_at<R>(&self, look: impl FnOnce(u64, &State) -> R) -> R {
        self.inner.shared.read_at(look)
    }

    /// The applied index; changes with every applied batch of entries.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.shared.index()
    }

    /// Calls `look` now and after each state change, until it returns a value.
    pub(crate) async fn wait_for<T>(&self, look: impl Fn(&State) -> Option<T>) -> T {
        let mut changed = self.changed();
        loop {
            changed.borrow_and_update();
            if let Some(found) = self.read(&look) {
                return found;
            }
            // This cannot fail, because `self` keeps the sender alive.
            let _ = changed.changed().await;
        }
    }

    /// Waits at most `limit` until the state meets `condition`, and returns whether it does.
    pub(crate) async fn wait_until(&self, limit: Duration, condition: impl Fn(&State) -> bool) -> bool {
        let met = self.wait_for(move |state| condition(state).then_some(()));
        timeout(limit, met).await.is_ok()
    }

    /// Subscribes to the next change of any of `topics`. Subscribe before reading the state, so that no change is missed.
    pub(crate) fn next_change(&self, topics: impl IntoIterator<Item = Topic>) -> Wakeup {
        self.inner.shared.wakeups.subscribe(topics)
    }

    /// Returns when `condition` holds. For tasks that start with the first use of a feature.
    async fn once(&self, condition: Condition) {
        let met = self.inner.shared.wakeups.once(condition);
        if !self.read(condition) {
            met.await.expect("the sender is kept until the condition holds");
        }
    }

    /// Returns when the cluster has a backup store.
    pub(crate) async fn first_backup_store(&self) {
        self.once(|state| state.backup_stores().next().is_some()).await;
    }

    /// Returns when the cluster uses a Ceph.
    pub(crate) async fn first_ceph(&self) {
        self.once(uses_ceph).await;
    }

    /// Returns when the cluster has a notification target.
    pub(crate) async fn first_notify_target(&self) {
        self.once(|state| state.notify_targets().next().is_some()).await;
    }

    /// Whether this member considers itself the leader. Use [`Self::linearize`] to confirm with a quorum.
    pub fn is_leader(&self) -> bool {
        self.inner.shared.vote.get().leader() == Some(self.inner.me.id)
    }

    /// The term in which this member leads, or `None`. Set only after the cluster is formed and this member has applied
    /// everything that earlier leaders committed.
    pub fn leadership(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leading.clone()
    }

    /// The leader, if known.
    pub fn leader(&self) -> Option<Peer> {
        let leader = self.inner.shared.vote.get().leader();
        leader_of(&self.inner.raft.metrics().borrow(), leader)
    }

    /// The id of [`Self::leader`], to wait for its changes.
    pub(crate) fn leader_id(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leader_id.clone()
    }

    /// The id of this member's Raft group.
    pub(crate) fn formation(&self) -> &Formation {
        &self.inner.formation
    }

    /// This member's id, name and address.
    pub fn me(&self) -> &Peer {
        &self.inner.me
    }

    /// The status for `GetCluster`.
    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics().borrow().clone();
        let applied = self.inner.shared.applied_index();
        let purged = metrics.purged.map_or(0, |purged| purged.index);
        let leader = self.leader();
        let member = |peer: Peer| v1::Member {
            role: self.role(&metrics, &peer).to_owned(),
            matched: self.matched(&metrics, peer.id),
            certificate_until_s: self.certificate_until_s(peer.id),
            second_ip: self.second_ip_of(&peer.addr).unwrap_or_default(),
            lost_link: self
                .read(|state| state.lost_link_of_controller(&peer.name))
                .into(),
            id: peer.id,
            name: peer.name,
            addr: peer.addr,
        };
        let mut members: Vec<v1::Member> = self.peers().into_iter().map(member).collect();
        members.extend(self.read(|state| {
            let awaited = state.awaited_controllers();
            let awaited = awaited.filter(|awaited| awaited.installation.is_empty());
            awaited.map(awaited_member).collect::<Vec<_>>()
        }));
        Status {
            term: metrics.current_term,
            applied,
            purged,
            leader,
            members,
        }
    }

    fn certificate_until_s(&self, id: u64) -> u64 {
        if id == self.inner.me.id {
            return self.certificates().own_s;
        }
        self.inner.contacts.levels.certificate_until_s(id)
    }

    /// When the certificates of this member and of the authority expire.
    pub fn certificates(&self) -> Validity {
        self.inner.credentials.valid_until()
    }

    fn role(&self, metrics: &Metrics, peer: &Peer) -> &'static str {
        let leading = self.is_leader();
        let window = Duration::from_millis(self.inner.tuning.election_max_ms);
        let votes = metrics
            .membership_config
            .membership()
            .voter_ids()
            .any(|id| id == peer.id);
        match self.inner.shared.vote.get().leader() == Some(peer.id) {
            true => "leader",
            false if leading && !self.inner.contacts.within(peer.id, window) => "unreachable",
            false if votes || metrics.membership_config.membership().nodes().next().is_none() => "follower",
            false => "joining",
        }
    }

    fn matched(&self, metrics: &Metrics, id: u64) -> u64 {
        if id == self.inner.me.id {
            return metrics.last_log_index.unwrap_or(0);
        }
        let replicated = metrics
            .replication
            .as_ref()
            .and_then(|replication| replication.get(&id).copied());
        replicated.flatten().map_or(0, |id| id.index)
    }

    /// Returns when this member must stop: its disk failed, or the cluster uses features that it does not know. The
    /// process should end; acknowledged entries are safe.
    pub async fn failed(&self) -> ApiError {
        let mut metrics = self.inner.raft.metrics();
        let stopped = tokio::select! {
            fault = self.inner.fatal_error.raised() => return fault,
            stopped = metrics.wait_for(|metrics| metrics.running_state.is_err()) => stopped,
        };
        let why = match stopped.map(|metrics| metrics.running_state.clone()) {
            Ok(Err(error)) => error.to_string(),
            _ => "it was stopped".to_owned(),
        };
        ApiError::new(Code::Internal, format!("Raft has stopped: {why}"))
    }

    /// Leaves the group and closes the store, which can then be opened again.
    pub async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        let limit = match self.inner.shared.disk.hangs() {
            true => Duration::ZERO,
            false => RELEASE_TIMEOUT,
        };
        tasks.shutdown().await;
        let released = async {
            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!("Raft did not stop cleanly: {error}");
            }
            while self.inner.store.strong_count() > 0 {
                sleep(RELEASE_POLL).await;
            }
        };
        if timeout(limit, released).await.is_err() {
            tracing::warn!("the store is still in use after the shutdown");
        }
    }
}

fn awaited_member(awaited: &v1::AwaitedController) -> v1::Member {
    v1::Member {
        name: awaited.name.clone(),
        addr: awaited.addr.clone(),
        role: "awaited".to_owned(),
        ..v1::Member::default()
    }
}
