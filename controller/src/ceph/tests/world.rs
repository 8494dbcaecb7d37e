//! The cluster of these tests. Calls and proposals take no time, and every command of the planner must be accepted.

use std::time::{Duration, Instant};

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CallCephResponse, CephAction, CephCluster, CephClusterStatus, CephDaemon, CephDaemonKind,
    CephObservation, CephOsd, CephPhase, CephQuestion, CephUsage, Drain,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::CEPH_ON_HOSTS;
use drover_state::{State, apply, drain_steps, into_result};

use crate::ceph::{AgentCall, Planner};
use crate::reconcile::tests_support::cluster;

const FSID: &str = "aaaaaaaa-0000-4000-8000-000000000000";

pub(super) struct World {
    pub(super) state: State,
    pub(super) planner: Planner,
    pub(super) map: CephObservation,
    pub(super) now: Instant,
    now_ms: u64,
    /// Hosts whose calls fail.
    pub(super) silent: Vec<&'static str>,
    /// An action that fails, with its error code.
    pub(super) failing: Option<(CephAction, Code)>,
    pub(super) is_safe_to_destroy: bool,
    /// Whether Ceph lets any OSDs stop.
    pub(super) always_agrees: bool,
    pub(super) calls: usize,
    pub(super) commands: usize,
}

pub(super) fn address(host: u32) -> String {
    format!("192.0.2.{host}")
}

pub(super) fn new_osd(number: u32, host: u32) -> CephOsd {
    message!(CephOsd, number: number, uuid: format!("00000000-0000-4000-8000-{number:012}"), address: address(host),
        up: true, is_in: true, size_bytes: 1_000_u64, used_bytes: 100_u64, device: "sdb", serial: format!("S{number}"))
}

impl World {
    fn new() -> Self {
        let monitors = (1..=3).map(|host| message!(CephMonitor, name: format!("host{host}"), address: address(host), in_quorum: true));
        let map = CephObservation {
            osds: (1..=3).map(|host| new_osd(host, host)).collect(),
            monitors: monitors.collect(),
            usage: Some(message!(CephUsage, placement_groups: 32_u32)),
            ..message!(CephObservation, fsid: FSID, has_manager: true, heartbeat_grace_ms: 4_000_u64)
        };
        let mut world = Self {
            state: cluster(),
            planner: Planner::default(),
            map,
            now: Instant::now(),
            now_ms: 1_000,
            silent: Vec::new(),
            failing: None,
            is_safe_to_destroy: false,
            always_agrees: false,
            calls: 0,
            commands: 0,
        };
        world.apply(Kind::RaiseFeatureLevel(
            message!(RaiseFeatureLevel, level: CEPH_ON_HOSTS),
        ));
        world
    }

    /// The managed Ceph. Only the first monitor joins, and the planner adopts the other daemons.
    pub(super) fn managed() -> Self {
        let (mut world, key) = (Self::new(), "K".repeat(40));
        let identity = message!(CephIdentity, fsid: FSID, monitor_key: &key, admin_key: &key, client_key: &key, maintenance_key: &key);
        let monitor = message!(CephDaemon, kind: CephDaemonKind::Monitor, id: "host1", phase: CephPhase::Ready, address: address(1));
        let join = message!(JoinCephRequest, host: "host1", identity: identity, fsid: FSID, daemons: [monitor], pool_created: true);
        world.apply(Kind::JoinCeph(join));
        world.run(0);
        world
    }

    /// A pool on a Ceph that the planner has not observed yet.
    pub(super) fn foreign() -> Self {
        let mut world = Self::new();
        let pool =
            message!(AddPoolRequest, name: "ceph1", conf: "/ceph.conf", rbd_pool: "vms", keyring: "/keyring");
        world.apply(Kind::AddPool(pool));
        for host in ["host1", "host2", "host3"] {
            let mut spec = world.state.host(host).unwrap().spec.clone().unwrap();
            spec.pools.push("ceph1".to_owned());
            world.apply(Kind::RegisterHost(spec));
        }
        world
    }

    pub(super) fn apply_as(&mut self, caller: &str, kind: Kind) {
        let command = message!(Command, now_ms: self.now_ms, caller: caller, kind: kind);
        let result = into_result(apply(&mut self.state, &command).0);
        assert!(result.is_ok(), "{command:?}: {result:?}");
    }

    pub(super) fn apply(&mut self, kind: Kind) {
        self.apply_as("user/admin", kind);
    }

    /// Does the work that is due now, and in each of the next `seconds`.
    pub(super) fn run(&mut self, seconds: u64) {
        for second in 0..=seconds {
            if second > 0 {
                self.now += Duration::from_secs(1);
                self.now_ms += 1_000;
            }
            assert!((0..100).any(|_| !self.step()), "the planner never rests");
        }
    }

    /// Returns whether there was work.
    fn step(&mut self) -> bool {
        let mut commands = drain_steps::plan(&self.state, self.state.time_at(self.now_ms));
        commands.retain(|kind| !matches!(kind, Kind::EndDrain(end) if self.planner.holds_drain(&self.state, &end.host, self.now)));
        commands.extend(self.planner.commands(&self.state, self.now));
        if let Some(kind) = commands.into_iter().next() {
            self.commands += 1;
            self.apply_as("leader", kind);
            return true;
        }
        let calls = self.planner.begin_calls(&self.state, self.now);
        for call in &calls {
            self.execute(call);
        }
        !calls.is_empty()
    }

    pub(super) fn execute(&mut self, call: &AgentCall) {
        self.calls += 1;
        let result = match self.failing {
            Some((action, code)) if action == call.request.action() => Err(ApiError::new(code, "refused")),
            _ if self.silent.contains(&call.host.as_str()) => {
                Err(ApiError::new(Code::CephUnavailable, "timeout"))
            }
            _ => Ok(self.answer(call)),
        };
        self.planner.on_answer(&self.state, call, result, self.now);
    }

    fn answer(&mut self, call: &AgentCall) -> CallCephResponse {
        let (request, boottime_ns) = (&call.request, self.now_ms * 1_000_000);
        if request.action().is_change() {
            assert!(self.planner.still_wants(&self.state, call, self.now));
            assert_eq!((request.fsid.as_str(), &request.boot_id), (FSID, &call.host));
            assert!((boottime_ns..=boottime_ns + 10_000_000_000).contains(&request.deadline_boottime_ns));
        }
        for osd in self
            .map
            .osds
            .iter_mut()
            .filter(|osd| request.osds.contains(&osd.uuid))
        {
            match request.action() {
                action @ (CephAction::SetNoout | CephAction::UnsetNoout) => {
                    assert!(self.state.ceph().clusters[0].flagged_osds.contains(&osd.number));
                    osd.noout = action == CephAction::SetNoout;
                }
                CephAction::Purge => assert!(!osd.is_in),
                action => osd.is_in = action == CephAction::MarkIn,
            }
        }
        match request.action() {
            CephAction::Purge => self.map.osds.retain(|osd| !request.osds.contains(&osd.uuid)),
            CephAction::RemoveMonitor => self.map.monitors.retain(|monitor| monitor.name != request.name),
            _ => {}
        }
        let answers = request
            .questions
            .iter()
            .map(|question| message!(CephAnswer, yes: self.agrees(question)));
        let observation = CephObservation {
            answers: answers.collect(),
            ..self.map.clone()
        };
        message!(CallCephResponse, boot_id: &call.host, boottime_ns: boottime_ns, observation: observation,
            addresses: [call.host.replace("host", "192.0.2.")])
    }

    fn agrees(&self, question: &CephQuestion) -> bool {
        let staying = self
            .map
            .osds
            .iter()
            .filter(|osd| osd.up && !question.osds.contains(&osd.uuid));
        if question.destroy {
            self.is_safe_to_destroy
        } else {
            self.always_agrees || staying.count() >= 2
        }
    }

    pub(super) fn osd(&mut self, number: u32) -> &mut CephOsd {
        self.map.osds.iter_mut().find(|osd| osd.number == number).unwrap()
    }

    pub(super) fn set_clocks(&mut self, skews_ms: [i32; 3]) {
        for (monitor, skew_ms) in self.map.monitors.iter_mut().zip(skews_ms) {
            monitor.clock_skew_ms = Some(skew_ms);
        }
    }

    pub(super) fn usage(&mut self) -> &mut CephUsage {
        self.map.usage.as_mut().unwrap()
    }

    pub(super) fn record(&self) -> &CephCluster {
        &self.state.ceph().clusters[0]
    }

    pub(super) fn daemon(&self, name: &str) -> Option<&CephDaemon> {
        self.record().daemons.iter().find(|daemon| daemon.name() == name)
    }

    pub(super) fn start_drain(&mut self, host: &str) {
        self.apply(Kind::DrainHost(
            message!(DrainHostRequest, name: host, within_ms: 3_600_000_u64),
        ));
    }

    pub(super) fn drain(&self, host: &str) -> &Drain {
        self.state.host(host).unwrap().drain.as_ref().unwrap()
    }

    pub(super) fn status(&self) -> CephClusterStatus {
        self.planner
            .status(&self.state, self.now, self.now_ms, Duration::from_secs(45))
            .clusters
            .remove(0)
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.status()
            .problems
            .into_iter()
            .map(|problem| problem.code)
            .collect()
    }

    pub(super) fn events(&self, kind: &str) -> Vec<&str> {
        let events = self
            .state
            .events_after(0, 1_000)
            .filter(|event| event.kind == kind);
        events.map(|event| event.message.as_str()).collect()
    }
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
