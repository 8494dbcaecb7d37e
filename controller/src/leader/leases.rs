//! The time of each host's last heartbeat. Only in the leader's memory, because a new leader waits a full lease for
//! every host.
//!
//! ```text
//!   heartbeat: note(received) -> confirm with a quorum -> refuse if `may_answer` says no -> read the state -> answer
//!   watcher:   expired for lease + margin -> query the witnesses -> begin_host_down -> entry HostDown -> finish_host_down
//! ```
//!
//! The order makes it safe. A heartbeat that was received before `begin_host_down` can only grant a lease that has
//! expired by then, because `begin_host_down` waits longer. A later heartbeat gets no response until the HostDown entry
//! is applied, and then it reads a state in which the host is down.
//!
//! The lease can be lengthened between these steps. So a heartbeat grants no longer lease than the state had before `note`,
//! and the watcher reads its clock before the state.
//!
//! Keepers also extend leases. So a host with witnesses is only suspected at first, and still gets grants:
//! `reconcile::failover::witness_verdicts` decides, and its proof counts only if no heartbeat was received since.
//!
//! This module reads no clock; callers pass the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::{PoolStatus, VmRef};
use drover_state::State;
use drover_state::limits::{HOSTS_MAX, NAME_BYTES_MAX};
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of pools kept from a host's report. Agents have no more than this.
const POOLS_MAX: usize = 64;
/// Maximum number of stalled starts kept from a host's report. A host boots 16 VMs at once; the rest is room for restores.
const STALLED_STARTS_MAX: usize = 256;
/// Age up to which a host's pool status shows that Ceph answers. It is the longest heartbeat interval.
const POOLS_AGE_MAX: Duration = Duration::from_secs(15);
/// Time that each registration adds to a wave of joins. It covers the host's TLS handshakes with all controllers and witnesses.
const JOIN_TIME: Duration = Duration::from_millis(20);
/// Longest time for which a wave of joins excuses a host.
const JOIN_WAVE_MAX: Duration = Duration::from_secs(20);

/// The leases of all hosts, as known to the leader of one term.
#[derive(Debug, Default)]
pub struct Leases {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    term: u64,
    /// Lease plus margin, as of the last check.
    timeout: Option<Duration>,
    hosts: BTreeMap<String, Lease>,
    answers: PoolAnswers,
    /// When the hosts that have registered so far are expected to have opened all their connections.
    joins_end: Option<Instant>,
}

/// For each pool, the `Lease::heard` times of the hosts that report it as usable, with the number of hosts for each time.
///
/// Remove a lease before its `heard` or `pools` change, and add it again afterwards.
#[derive(Debug, Default)]
struct PoolAnswers(BTreeMap<String, BTreeMap<Instant, usize>>);

/// An outage in which most hosts stopped sending heartbeats at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MassSilence {
    /// The last heartbeat of the first host whose lease has expired.
    pub since: Instant,
    /// Number of hosts whose heartbeats stopped at about `since`, including hosts that have returned.
    pub lost: u32,
    /// Number of lost hosts plus all other hosts that are up.
    pub hosts: u32,
}

#[derive(Debug)]
struct Lease {
    /// When the last heartbeat was received, or when this leader first checked the host.
    received: Instant,
    /// When this leader last received a heartbeat or a registration.
    heard: Option<Instant>,
    /// When the host registered, unless it has sent a heartbeat since.
    registered: Option<Instant>,
    /// Start of the most recent long gap between two heartbeats.
    last_silence: Option<Instant>,
    /// A HostDown entry is being written: no grants until it is applied.
    going_down: bool,
    /// An ExpireRuns entry is being written: no grants until it is applied.
    expiring_runs: bool,
    /// The host's pools, as of its last heartbeat.
    pools: Vec<PoolStatus>,
    /// The starts that wait for Ceph, as of the host's last heartbeat.
    stalled_starts: Vec<VmRef>,
}

impl Leases {
    /// Records that the leader of `term` received a heartbeat from the host at `now`.
    pub fn note(&self, term: u64, host: &str, now: Instant) {
        let mut table = self.lock_for_term(term);
        let Some(table) = table.as_mut() else { return };
        let timeout = table.timeout;
        if let Some(lease) = table.lease(host, now) {
            lease.last_silence = timeout.and_then(|timeout| lease.silence(lease.received, timeout, now));
            lease.received = lease.received.max(now);
            lease.registered = None;
        }
        table.hear(host, now);
    }

    /// Records that the leader of `term` registered the host at `now`. Does not renew the host's lease.
    pub fn note_registration(&self, term: u64, host: &str, now: Instant) {
        let mut table = self.lock_for_term(term);
        let Some(table) = table.as_mut() else { return };
        let joins_end = table.joins_end.map_or(now, |end| end.max(now)) + JOIN_TIME;
        table.joins_end = Some(joins_end.min(now + JOIN_WAVE_MAX));
        if let Some(lease) = table.lease(host, now) {
            lease.registered = Some(now);
            table.hear(host, now);
        }
    }

    /// Whether the host has registered in the last `within`, and has sent no heartbeat since.
    pub(crate) fn awaits_heartbeat(&self, host: &str, within: Duration, now: Instant) -> bool {
        let table = self.table.lock();
        let registered = table.hosts.get(host).and_then(|lease| lease.registered);
        registered.is_some_and(|at| now.saturating_duration_since(at) <= within)
    }

    /// Whether many hosts are joining, so that the heartbeats of a recently heard host may wait behind their handshakes.
    pub(crate) fn is_in_join_wave(&self, host: &str, now: Instant) -> bool {
        let joins_end = self.table.lock().joins_end;
        joins_end.is_some_and(|end| now < end) && self.is_responsive(host, JOIN_WAVE_MAX, now)
    }

    /// Whether this leader had contact with the host in the last `within`. The state is not enough, because it shows a
    /// failed host as up until its lease expires.
    pub fn is_responsive(&self, host: &str, within: Duration, now: Instant) -> bool {
        let table = self.table.lock();
        let heard = table.hosts.get(host).and_then(|lease| lease.heard);
        heard.is_some_and(|heard| now.saturating_duration_since(heard) <= within)
    }

    /// Stores the pool status from the host's latest heartbeat.
    pub fn note_pools(&self, term: u64, host: &str, pools: &[PoolStatus]) {
        let mut table = self.lock_for_term(term);
        let Some(table) = table.as_mut() else { return };
        table.update(host, |lease| {
            lease.pools = pools.iter().take(POOLS_MAX).cloned().collect();
        });
    }

    /// The status of the host's pools; empty if this leader has no heartbeat from the host yet.
    pub fn pools(&self, host: &str) -> Vec<PoolStatus> {
        let table = self.table.lock();
        table
            .hosts
            .get(host)
            .map_or_else(Vec::new, |lease| lease.pools.clone())
    }

    /// For each selected pool, the report with the least free space among the hosts that can use the pool.
    pub(crate) fn fullest_reports(
        &self,
        state: &State,
        is_selected: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, PoolStatus> {
        let table = self.table.lock();
        let reachable = table
            .hosts
            .iter()
            .filter(|(host, _)| state.host_is_reachable(host));
        let reports = reachable.flat_map(|(_, lease)| &lease.pools);
        let mut fullest: BTreeMap<&str, &PoolStatus> = BTreeMap::new();
        for pool in
            reports.filter(|pool| pool.problem.is_empty() && pool.size_bytes > 0 && is_selected(&pool.name))
        {
            let known = fullest.entry(&pool.name).or_insert(pool);
            if pool.free_bytes < known.free_bytes {
                *known = pool;
            }
        }
        fullest
            .into_values()
            .map(|pool| (pool.name.clone(), pool.clone()))
            .collect()
    }

    /// Stores the starts that wait for Ceph, from the host's latest heartbeat.
    pub(crate) fn note_stalled_starts(&self, term: u64, host: &str, starts: &[VmRef]) {
        let mut table = self.lock_for_term(term);
        if let Some(lease) = table.as_mut().and_then(|table| table.hosts.get_mut(host)) {
            let valid = starts.iter().filter(|start| start.vm.len() <= NAME_BYTES_MAX);
            lease.stalled_starts = valid.take(STALLED_STARTS_MAX).cloned().collect();
        }
    }

    /// Whether the host's last heartbeat reported that this start waits for Ceph.
    pub(crate) fn is_start_stalled(&self, host: &str, vm: &str, epoch: u64) -> bool {
        let table = self.table.lock();
        table.hosts.get(host).is_some_and(|lease| {
            let mut starts = lease.stalled_starts.iter();
            starts.any(|start| start.vm == vm && start.epoch == epoch)
        })
    }

    /// The names of the stalled `pools` for which Ceph answers no host.
    pub(crate) fn shared_stalls(&self, pools: &[PoolStatus], now: Instant) -> Vec<String> {
        let answers = |name: &str| {
            let latest = self.table.lock().answers.latest(name);
            latest.is_some_and(|heard| now.saturating_duration_since(heard) <= POOLS_AGE_MAX)
        };
        let shared = pools
            .iter()
            .take(POOLS_MAX)
            .filter(|pool| pool.stalled && !answers(&pool.name));
        shared.map(|pool| pool.name.clone()).collect()
    }

    /// Whether the response to a heartbeat may contain grants. Call it after the quorum has confirmed the leadership
    /// and before reading the state.
    pub fn may_answer(&self, term: u64, host: &str) -> bool {
        let table = self.lock_for_term(term);
        let lease = table.as_ref().and_then(|table| table.hosts.get(host));
        lease.is_some_and(|lease| !lease.going_down && !lease.expiring_runs)
    }

    /// The `hosts` that are up and have sent no heartbeat for `timeout`, each with the time of its last heartbeat.
    pub(crate) fn silent_hosts<'a>(
        &self,
        term: u64,
        hosts: impl IntoIterator<Item = (&'a str, bool)>,
        timeout: Duration,
        now: Instant,
    ) -> Vec<(&'a str, Instant)> {
        let table = self.lock_for_term(term);
        let silent = hosts.into_iter().filter_map(|(host, up)| {
            let lease = table.as_ref()?.hosts.get(host)?;
            (up && lease.has_expired(timeout, now)).then_some((host, lease.received))
        });
        silent.collect()
    }

    /// When the next host will have been silent for `timeout`, unless a heartbeat comes first.
    pub(crate) fn next_expiry(&self, timeout: Duration, now: Instant) -> Option<Instant> {
        let table = self.table.lock();
        let valid = table
            .hosts
            .values()
            .filter(|lease| !lease.has_expired(timeout, now));
        valid.map(|lease| lease.received + timeout).min()
    }

    /// Detects that a lease has expired and that most `hosts` stopped sending heartbeats at the same time. Call this before
    /// [`Leases::begin_host_down`], with the same arguments. A single host is never a mass silence.
    /// A host's silence starts no earlier than its last contact with a witness, which `heard` returns.
    pub fn mass_silence<'a>(
        &self,
        term: u64,
        hosts: impl IntoIterator<Item = (&'a str, bool)>,
        timeout: Duration,
        now: Instant,
        is_lost: impl Fn(&str, Instant) -> bool,
        heard: impl Fn(&str) -> Option<Instant>,
    ) -> Option<MassSilence> {
        let table = self.lock_for_term(term);
        let table = table.as_ref()?;
        let leases: Vec<(&str, &Lease, bool)> = hosts
            .into_iter()
            .filter_map(|(host, up)| Some((host, table.hosts.get(host)?, up)))
            .collect();
        let contact =
            |host: &str, lease: &Lease| heard(host).map_or(lease.received, |at| at.max(lease.received));
        let expired = leases
            .iter()
            .filter(|(host, lease, up)| *up && !lease.going_down && is_lost(host, lease.received));
        let since = expired.map(|(host, lease, _)| contact(host, lease)).min()?;
        let (mut lost, mut hosts) = (0, 0);
        for (host, lease, up) in leases {
            let silence = lease.silence(contact(host, lease), timeout, now);
            // Skip a host that was down before this term: its timestamp is only the time of the first check.
            let is_lost = (up || lease.heard.is_some())
                && silence.is_some_and(|from| from + long_silence(timeout) >= since);
            lost += u32::from(is_lost);
            hosts += u32::from(is_lost || up);
        }
        (lost > 1 && lost * 2 > hosts).then_some(MassSilence { since, lost, hosts })
    }

    /// Returns the `hosts` (name, whether it is up in the state) that `is_lost` picks by their name and last heartbeat,
    /// and those whose HostDown entry has an unknown outcome. They get no grants until [`Leases::finish_host_down`].
    /// Forgets all other hosts: they were removed. `timeout` is the lease plus the margin.
    pub fn begin_host_down<'a>(
        &self,
        term: u64,
        hosts: impl IntoIterator<Item = (&'a str, bool)>,
        timeout: Duration,
        now: Instant,
        is_lost: impl Fn(&str, Instant) -> bool,
    ) -> Vec<String> {
        let mut table = self.lock_for_term(term);
        let Some(table) = table.as_mut() else {
            return Vec::new();
        };
        table.timeout = Some(timeout);
        let (mut expired, mut known) = (Vec::new(), BTreeSet::new());
        for (host, up) in hosts {
            known.insert(host);
            let Some(lease) = table.lease(host, now) else {
                continue;
            };
            if lease.going_down || (up && is_lost(host, lease.received)) {
                lease.going_down = true;
                expired.push(host.to_owned());
            }
        }
        let answers = &mut table.answers;
        table.hosts.retain(|host, lease| {
            let is_known = known.contains(host.as_str());
            if !is_known {
                answers.remove(lease);
            }
            is_known
        });
        expired
    }

    /// Unblocks the host's heartbeats once its HostDown entry was applied, or certainly never will be.
    pub fn finish_host_down(&self, term: u64, host: &str) {
        let mut table = self.lock_for_term(term);
        if let Some(lease) = table.as_mut().and_then(|table| table.hosts.get_mut(host)) {
            lease.going_down = false;
        }
    }

    /// Withholds the host's grants until [`Leases::finish_expiry`]. Returns false instead if it was heard after `received`.
    pub(crate) fn begin_expiry(&self, term: u64, host: &str, received: Instant) -> bool {
        let mut table = self.lock_for_term(term);
        let lease = table.as_mut().and_then(|table| table.hosts.get_mut(host));
        let Some(lease) = lease.filter(|lease| lease.received == received) else {
            return false;
        };
        lease.expiring_runs = true;
        true
    }

    /// Unblocks the host's heartbeats once its ExpireRuns entry was applied, or certainly never will be.
    pub(crate) fn finish_expiry(&self, term: u64, host: &str) {
        let mut table = self.lock_for_term(term);
        if let Some(lease) = table.as_mut().and_then(|table| table.hosts.get_mut(host)) {
            lease.expiring_runs = false;
        }
    }

    /// Locks the table for a term and clears it if the term is new. The guard is empty for an old term.
    fn lock_for_term(&self, term: u64) -> TermGuard<'_> {
        let mut table = self.table.lock();
        if table.term < term {
            *table = Table {
                term,
                ..Table::default()
            };
        }
        let current = table.term == term;
        TermGuard { table, current }
    }
}

/// Threshold above which a gap between heartbeats is abnormal. The heartbeat interval is at most half a lease.
pub(crate) fn long_silence(timeout: Duration) -> Duration {
    timeout / 2
}

impl PoolAnswers {
    fn add(&mut self, lease: &Lease) {
        let Some(heard) = lease.heard else { return };
        for pool in lease.usable_pools() {
            let times = self.0.entry(pool.name.clone()).or_default();
            *times.entry(heard).or_default() += 1;
        }
    }

    fn remove(&mut self, lease: &Lease) {
        let Some(heard) = lease.heard else { return };
        for pool in lease.usable_pools() {
            let Some(times) = self.0.get_mut(&pool.name) else {
                continue;
            };
            if let Some(count) = times.remove(&heard).filter(|count| *count > 1) {
                times.insert(heard, count - 1);
            }
            if times.is_empty() {
                self.0.remove(&pool.name);
            }
        }
    }

    /// The last contact with any host that reports the pool as usable.
    fn latest(&self, pool: &str) -> Option<Instant> {
        self.0.get(pool)?.keys().next_back().copied()
    }
}

impl Lease {
    fn usable_pools(&self) -> impl Iterator<Item = &PoolStatus> {
        self.pools
            .iter()
            .filter(|pool| !pool.stalled && pool.problem.is_empty())
    }

    fn has_expired(&self, timeout: Duration, now: Instant) -> bool {
        now.saturating_duration_since(self.received) > timeout
    }

    /// Start of the most recent long silence: `contact` if the host is silent now, otherwise the recorded start.
    fn silence(&self, contact: Instant, timeout: Duration, now: Instant) -> Option<Instant> {
        let is_silent = now.saturating_duration_since(contact) > long_silence(timeout);
        is_silent.then_some(contact).or(self.last_silence)
    }
}

/// The locked table, accessible only to callers of its term.
struct TermGuard<'a> {
    table: MutexGuard<'a, Table>,
    current: bool,
}

impl TermGuard<'_> {
    fn as_ref(&self) -> Option<&Table> {
        self.current.then_some(&*self.table)
    }

    fn as_mut(&mut self) -> Option<&mut Table> {
        self.current.then_some(&mut *self.table)
    }
}

impl Table {
    fn hear(&mut self, host: &str, now: Instant) {
        self.update(host, |lease| lease.heard = lease.heard.max(Some(now)));
    }

    /// Changes the host's lease, if it has one, and keeps `answers` in step.
    fn update(&mut self, host: &str, change: impl FnOnce(&mut Lease)) {
        if let Some(lease) = self.hosts.get_mut(host) {
            self.answers.remove(lease);
            change(lease);
            self.answers.add(lease);
        }
    }

    /// The host's lease; it starts now if the host is new in this term. `None` if the table is full.
    fn lease(&mut self, host: &str, now: Instant) -> Option<&mut Lease> {
        if !self.hosts.contains_key(host) {
            if self.hosts.len() >= 2 * HOSTS_MAX {
                return None;
            }
            self.hosts.insert(
                host.to_owned(),
                Lease {
                    received: now,
                    heard: None,
                    registered: None,
                    last_silence: None,
                    going_down: false,
                    expiring_runs: false,
                    pools: Vec::new(),
                    stalled_starts: Vec::new(),
                },
            );
        }
        self.hosts.get_mut(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(5_500);

    fn at(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    fn begin_host_down(leases: &Leases, term: u64, host: (&str, bool), now: Instant) -> Vec<String> {
        let silent = leases.silent_hosts(term, [host], TIMEOUT, now);
        leases.begin_host_down(term, [host], TIMEOUT, now, |_, _| !silent.is_empty())
    }

    #[test]
    fn registration_awaits_a_heartbeat_also_after_the_host_is_declared_down() {
        let (leases, start) = (Leases::default(), Instant::now());
        let awaits = |ms| leases.awaits_heartbeat("host1", Duration::from_secs(30), at(start, ms));
        leases.note(1, "host1", start);
        leases.note_registration(1, "host1", at(start, 5_000));
        assert_eq!(
            begin_host_down(&leases, 1, ("host1", true), at(start, 6_000)),
            ["host1"]
        );
        assert_eq!([35_000, 35_001].map(awaits), [true, false]);
        leases.note(1, "host1", at(start, 7_000));
        assert!(!awaits(7_000));
    }

    #[test]
    fn host_is_declared_down_only_after_lease_plus_margin() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.note(1, "host1", start);
        assert!(begin_host_down(&leases, 1, ("host1", true), at(start, 5_500)).is_empty());
        assert_eq!(
            begin_host_down(&leases, 1, ("host1", true), at(start, 5_501)),
            ["host1"]
        );
    }

    #[test]
    fn new_leader_waits_a_full_lease_for_a_silent_host() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.note(1, "host1", start);
        assert!(begin_host_down(&leases, 2, ("host1", true), at(start, 60_000)).is_empty());
        assert!(begin_host_down(&leases, 2, ("host1", true), at(start, 65_500)).is_empty());
        assert_eq!(
            begin_host_down(&leases, 2, ("host1", true), at(start, 65_501)),
            ["host1"]
        );
    }

    #[test]
    fn heartbeat_gets_no_grant_while_host_down_is_pending() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.note(1, "host1", start);
        assert!(leases.may_answer(1, "host1"));
        begin_host_down(&leases, 1, ("host1", true), at(start, 6_000));
        leases.note(1, "host1", at(start, 6_001));
        assert!(!leases.may_answer(1, "host1"));
        assert_eq!(
            begin_host_down(&leases, 1, ("host1", true), at(start, 6_002)),
            ["host1"],
            "an entry whose fate is unknown is proposed again"
        );
        assert_eq!(
            begin_host_down(&leases, 1, ("host1", false), at(start, 6_002)),
            ["host1"],
            "also when it has been applied without our knowing"
        );
        leases.finish_host_down(1, "host1");
        assert!(leases.may_answer(1, "host1"));
        assert!(begin_host_down(&leases, 1, ("host1", true), at(start, 6_003)).is_empty());
    }

    #[test]
    fn heartbeat_from_another_term_gets_no_grant() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.note(1, "host1", start);
        assert!(!leases.may_answer(2, "host1"));
        leases.note(2, "host1", start);
        assert!(
            !leases.may_answer(1, "host1"),
            "and the old term does not come back"
        );
        assert!(leases.may_answer(2, "host1"));
    }

    fn ceph(stalled: bool) -> [PoolStatus; 1] {
        [PoolStatus {
            name: "ceph1".to_owned(),
            stalled,
            ..PoolStatus::default()
        }]
    }

    #[test]
    fn a_pools_answer_counts_until_its_host_stalls_or_is_removed() {
        let (leases, start) = (Leases::default(), Instant::now());
        let is_shared = |ms| !leases.shared_stalls(&ceph(true), at(start, ms)).is_empty();
        for (host, ms) in [("host1", 0), ("host2", 0), ("host3", 9_000)] {
            leases.note(1, host, at(start, ms));
            leases.note_pools(1, host, &ceph(false));
        }
        assert!(!is_shared(24_000));
        for host in ["host2", "host3"] {
            leases.note_pools(1, host, &ceph(true));
        }
        assert_eq!([is_shared(15_000), is_shared(15_001)], [false, true]);
        leases.note_registration(1, "host1", at(start, 20_000));
        assert!(!is_shared(30_000));
        begin_host_down(&leases, 1, ("host2", true), at(start, 30_000));
        assert!(is_shared(30_000));
        assert!(leases.table.lock().answers.0.is_empty());
    }

    #[test]
    fn a_stall_is_shared_unless_ceph_answers_a_live_host() {
        let (leases, start) = (Leases::default(), Instant::now());
        leases.note(1, "host2", start);
        leases.note_pools(1, "host2", &ceph(true));
        assert_eq!(leases.shared_stalls(&ceph(true), start), ["ceph1"]);
        leases.note_pools(1, "host2", &ceph(false));
        assert!(leases.shared_stalls(&ceph(true), start).is_empty());
        assert_eq!(
            leases.shared_stalls(&ceph(true), start + 2 * POOLS_AGE_MAX),
            ["ceph1"]
        );
    }

    #[test]
    fn stalled_starts_are_bounded_and_belong_to_their_host() {
        let (leases, long_name) = (Leases::default(), "a".repeat(NAME_BYTES_MAX + 1));
        let start = |vm: &str, epoch: u64| VmRef {
            vm: vm.to_owned(),
            epoch,
            ..VmRef::default()
        };
        let mut starts = vec![start(&long_name, 1)];
        starts.extend((1..=1_000).map(|epoch| start("a", epoch)));
        leases.note(1, "host1", Instant::now());
        leases.note(1, "host2", Instant::now());
        leases.note_stalled_starts(1, "host1", &starts);
        assert!(leases.is_start_stalled("host1", "a", 1));
        assert!(!leases.is_start_stalled("host2", "a", 1));
        assert!(!leases.is_start_stalled("host1", "a", 1_000));
        assert!(!leases.is_start_stalled("host1", &long_name, 1));
    }

    #[test]
    fn pool_status_comes_from_the_last_heartbeat_of_the_term() {
        let (leases, start) = (Leases::default(), Instant::now());
        let pools = |free_bytes| {
            [PoolStatus {
                name: "default".to_owned(),
                free_bytes,
                ..PoolStatus::default()
            }]
        };
        leases.note_pools(1, "host1", &pools(1));
        assert!(leases.pools("host1").is_empty(), "it has no lease");
        leases.note(1, "host1", start);
        leases.note_pools(1, "host1", &pools(2));
        leases.note_pools(0, "host1", &pools(3));
        assert_eq!(leases.pools("host1"), pools(2));
        leases.note(2, "host2", start);
        assert!(leases.pools("host1").is_empty());
    }
}
