//! Starts a member: opens its log, and spawns its tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code, v1};
use openraft::SnapshotPolicy;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::compare::{Digests, own_program};
use super::confirmation::{Confirmer, LeadContext, Rounds};
use super::contacts::PeerContacts;
use super::election::Election;
use super::fatal_error::FatalError;
use super::formation::Formation;
use super::log::Log;
use super::members::Members;
use super::network::{Network, SNAPSHOT_PIECE_BYTES, snapshot_piece_timeout_ms};
use super::newcomer::Newcomer;
use super::peer_calls::PeerCalls;
use super::proposer::Proposer;
use super::read_index::ReadIndex;
use super::resign::Resignation;
use super::state_machine::{Shared, StateMachine};
use super::types::Raft;
use super::watchdog::Watchdog;
use super::{Consensus, Inner, Member, Tuning, disk_monitor, election, lead, members, newcomer, own_address};

/// Maximum number of entries in one message to a follower.
const ENTRIES_PER_MESSAGE: u64 = 256;

impl Consensus {
    /// Opens the log, rejoins the cluster, or forms it if this is the first member.
    ///
    /// # Errors
    /// `internal`: the store cannot be read, or the settings are invalid.
    pub async fn start(member: Member) -> Result<Self, ApiError> {
        let (opened, network) = Opened::open(member).await?;
        let inner = Arc::new(opened.spawn_tasks(network).await?);
        Ok(Self { inner })
    }
}

/// A member whose log is open, but whose tasks do not run yet.
struct Opened {
    member: Member,
    raft: Raft,
    log: Log,
    shared: Arc<Shared>,
    contacts: Arc<PeerContacts>,
    formation: Formation,
    fatal_error: FatalError,
    /// The longest election timeout.
    window: Duration,
}

impl Opened {
    /// Opens the member's log, and starts openraft on it. Also returns a second network, for the [`Confirmer`].
    async fn open(member: Member) -> Result<(Self, Network), ApiError> {
        let config = Arc::new(raft_config(&member).map_err(|error| broken("invalid Raft settings", &error))?);
        let fatal_error = FatalError::default();
        let digests = Arc::new(Digests::new(own_program(), fatal_error.clone()));
        let compare_every = member.tuning.snapshot_every;
        let machine = StateMachine::open(member.store.clone(), digests, compare_every)
            .map_err(|error| broken("cannot load the snapshot", &error))?;
        let shared = machine.shared();
        check_cluster(&shared, &member.cluster_id)?;
        let contacts = Arc::new(PeerContacts::default());
        let window = Duration::from_millis(member.tuning.election_max_ms);
        let formation = Formation::default();
        let network = || {
            Network::new(
                member.credentials.clone(),
                window,
                contacts.clone(),
                formation.clone(),
                shared.clone(),
            )
        };
        let mut log = Log {
            me: member.me.id,
            store: member.store.clone(),
            formation: formation.clone(),
            snapshot: machine.saved_snapshot(),
            disk: shared.disk.clone(),
            highest: shared.vote.clone(),
            unapplied: shared.unapplied.clone(),
        };
        log.recover()
            .await
            .map_err(|error| broken("cannot open the log", &error))?;
        let raft = Raft::new(member.me.id, config, network(), log.clone(), machine)
            .await
            .map_err(|error| broken("cannot open the log", &error))?;
        let confirmer_network = network();
        let opened = Self {
            member,
            raft,
            log,
            shared,
            contacts,
            formation,
            fatal_error,
            window,
        };
        Ok((opened, confirmer_network))
    }

    fn peer_calls(&self) -> PeerCalls {
        PeerCalls::new(
            self.member.credentials.clone(),
            self.window,
            self.formation.clone(),
        )
    }

    /// Rejoins the cluster, or spawns the task by which a member with an empty log joins or forms it.
    async fn join(&self, tasks: &mut JoinSet<()>) -> Result<(lead::Bootstrap, Arc<Newcomer>), ApiError> {
        let (member, raft) = (&self.member, &self.raft);
        let bootstrap = lead::Bootstrap {
            me: member.me.clone(),
            members: member.members.clone(),
            only_joins: member.only_joins,
            init: v1::InitCluster {
                cluster_id: member.cluster_id.clone(),
                settings: member.settings,
            },
        };
        let is_initialized = raft.is_initialized().await;
        let has_memory = is_initialized.map_err(|error| broken("cannot read the log", &error))?;
        let newcomer = Arc::new(Newcomer::new(has_memory, self.formation.clone()));
        if has_memory {
            bootstrap.begin(raft).await?;
        } else if member.admitted {
            let (newcomer, bootstrap) = (newcomer.clone(), bootstrap.clone());
            tasks.spawn(newcomer::watch_admission(
                newcomer,
                bootstrap,
                raft.clone(),
                self.peer_calls(),
                member.installation.clone(),
            ));
        } else {
            let (newcomer, bootstrap) = (newcomer.clone(), bootstrap.clone());
            tasks.spawn(newcomer::join(
                newcomer,
                bootstrap,
                raft.clone(),
                self.log.clone(),
                self.peer_calls(),
                member.installation.clone(),
                self.fatal_error.clone(),
            ));
        }
        Ok((bootstrap, newcomer))
    }

    async fn spawn_tasks(self, confirmer_network: Network) -> Result<Inner, ApiError> {
        let (member, raft, shared) = (&self.member, &self.raft, &self.shared);
        let (contacts, fatal_error, window) = (&self.contacts, &self.fatal_error, self.window);
        let mut tasks = JoinSet::new();
        let (publish, leading) = watch::channel(None);
        let (rounds, store) = (Arc::new(Rounds::default()), Arc::downgrade(&member.store));
        let heartbeat = Duration::from_millis(member.tuning.heartbeat_ms);
        let context = LeadContext {
            me: member.me.id,
            raft: raft.clone(),
            shared: shared.clone(),
            rounds: rounds.clone(),
            leading: leading.clone(),
        };
        let confirmer = Confirmer {
            context: context.clone(),
            network: confirmer_network,
            heartbeat,
            window,
        };
        tasks.spawn(confirmer.run());
        tasks.spawn(disk_monitor::probe(
            shared.clone(),
            store.clone(),
            fatal_error.clone(),
        ));
        tasks.spawn(disk_monitor::end_if_hung(
            shared.clone(),
            raft.clone(),
            fatal_error.clone(),
        ));
        let (read_index, serve_reads) = ReadIndex::new(context.clone(), heartbeat);
        tasks.spawn(serve_reads);
        let (proposer, serve_proposals) = Proposer::new(raft.clone(), shared.clone());
        tasks.spawn(serve_proposals);
        let (bootstrap, newcomer) = self.join(&mut tasks).await?;
        let leadership = lead::Leadership {
            bootstrap,
            context,
            proposer: proposer.clone(),
            store: store.clone(),
            publish,
        };
        tasks.spawn(leadership.run());
        let election = Arc::new(Election::new(leader_timeout(&member.tuning), Instant::now()));
        let stand = election::run(
            election.clone(),
            raft.clone(),
            shared.clone(),
            self.peer_calls(),
            store.clone(),
            jitter(&member.tuning),
            fatal_error.clone(),
        );
        tasks.spawn(stand);
        let watchdog = Watchdog {
            shared: shared.clone(),
            raft: raft.clone(),
            election: election.clone(),
            contacts: contacts.clone(),
            leading: leading.clone(),
            window,
        };
        if !drover_failpoints::seeded_bug("proposals-wait-forever") {
            tasks.spawn(watchdog.run());
        }
        let members_now = Members {
            raft: raft.clone(),
            proposer: proposer.clone(),
            shared: shared.clone(),
            contacts: contacts.clone(),
            window,
        };
        tasks.spawn(members::run(members_now.clone(), leading.clone()));
        tasks.spawn(own_address::run(
            member.me.clone(),
            members_now.clone(),
            self.peer_calls(),
            leading.clone(),
        ));
        let resignation = Resignation {
            shared: shared.clone(),
            rounds,
            proposer: proposer.clone(),
            raft: raft.clone(),
            election: election.clone(),
            contacts: contacts.clone(),
            credentials: member.credentials.clone(),
            formation: self.formation.clone(),
            lease: Duration::from_millis(lease_ms(&member.tuning)),
            window,
            in_progress: false.into(),
        };
        let (publish, leader_id) = watch::channel(None);
        tasks.spawn(follow_leader(shared.clone(), publish));
        Ok(Inner {
            leader_id,
            members_now,
            resignation,
            me: self.member.me,
            members: self.member.members,
            credentials: self.member.credentials,
            cluster_id: self.member.cluster_id,
            tuning: self.member.tuning,
            raft: self.raft,
            shared: self.shared,
            read_index,
            proposer,
            leading,
            contacts: self.contacts,
            fatal_error: self.fatal_error,
            store,
            election,
            newcomer,
            formation: self.formation,
            tasks: Mutex::new(tasks),
        })
    }
}

fn broken(what: &str, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::new(Code::Internal, format!("{what}: {error}"))
}

/// Publishes the leader's id.
async fn follow_leader(shared: Arc<Shared>, publish: watch::Sender<Option<u64>>) {
    let mut leader = None;
    loop {
        leader = shared.vote.until(|known| known.leader() != leader).await.leader();
        publish.send_replace(leader);
    }
}

/// The time without a leader message after which an election may start.
fn leader_timeout(tuning: &Tuning) -> Duration {
    Duration::from_millis(tuning.election_min_ms)
}

/// openraft's leader lease: the time after a leader's message during which members reject votes. [`Election`] rejects
/// votes until the leader times out or resigns. The lease is also the vote request timeout; see `campaign`.
fn lease_ms(tuning: &Tuning) -> u64 {
    (tuning.election_min_ms * 2 / 3).max(tuning.heartbeat_ms + 2)
}

/// The maximum jitter of an election.
fn jitter(tuning: &Tuning) -> Duration {
    const PART: u64 = 6;
    Duration::from_millis(tuning.election_max_ms.saturating_sub(tuning.election_min_ms) / PART)
}

fn check_cluster(shared: &Shared, cluster_id: &str) -> Result<(), ApiError> {
    let stored = shared.read(|state| state.cluster_id().to_owned());
    if stored.is_empty() || stored == cluster_id {
        return Ok(());
    }
    let message = format!("cluster_id is {cluster_id:?}, but the data folder belongs to cluster {stored:?}");
    Err(ApiError::new(Code::InvalidArgument, message).field("cluster_id"))
}

fn raft_config(member: &Member) -> Result<openraft::Config, openraft::ConfigError> {
    let tuning = &member.tuning;
    openraft::Config {
        cluster_name: member.cluster_id.clone(),
        heartbeat_interval: tuning.heartbeat_ms,
        // Elections are started by `election`. openraft still uses these values as the timeout of a vote and as the
        // lease.
        enable_elect: false,
        election_timeout_min: lease_ms(tuning) - 1,
        election_timeout_max: lease_ms(tuning),
        install_snapshot_timeout: snapshot_piece_timeout_ms(),
        max_payload_entries: ENTRIES_PER_MESSAGE,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(tuning.snapshot_every),
        snapshot_max_chunk_size: SNAPSHOT_PIECE_BYTES,
        max_in_snapshot_log_to_keep: tuning.entries_kept,
        ..openraft::Config::default()
    }
    .validate()
}
