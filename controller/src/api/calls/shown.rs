//! Responses of the service `Controller`, built from the state and the leader's memory.

use std::any::Any;

use drover_proto::v1::{
    Cluster, Host, ListEventsRequest, ListEventsResponse, Migration, OperationRecord, Recovery, Vm,
};
use drover_proto::{ApiError, Code};
use drover_state::access::Permissions;
pub(crate) use drover_state::access::not_found;
use drover_state::{Operation, State, Usage};
use prost::Message;

use crate::api::Shared;
use crate::api::auth::caller::Caller;
use crate::api::auth::visible::Visible;
use crate::leader::availability::{Gap, availability, name_of};
use crate::status::hosts::Hosts;
use crate::status::{drains, vms};

/// Default and maximum number of events in one response.
const EVENTS_DEFAULT: usize = 500;
const EVENTS_AT_ONCE_MAX: usize = 5_000;

/// A migration with its current progress.
pub(crate) fn known_migration(api: &Shared, id: &str) -> Result<Migration, ApiError> {
    let migration = api.consensus.read(|state| state.migration(id).cloned());
    let migration = migration.ok_or_else(|| {
        not_found(
            Code::MigrationNotFound,
            "id",
            id,
            "no migration has this id, or it ended long ago",
        )
    })?;
    Ok(api.memory.progress.merge(migration))
}

/// An operation with its current progress.
pub(crate) fn operation_record(api: &Shared, state: &State, operation: Operation<'_>) -> OperationRecord {
    operation.record(state, &|source| api.memory.progress_of(state, source))
}

/// A hash of an object as clients see it, equal on all controllers, to detect changes. Never 0.
pub(crate) fn fingerprint(object: &impl Message) -> u64 {
    let hash = blake3::hash(&object.encode_to_vec());
    let mut first = [0; 8];
    first.copy_from_slice(&hash.as_bytes()[..8]);
    u64::from_le_bytes(first).max(1)
}

pub(crate) fn events(
    state: &State,
    request: &ListEventsRequest,
    permissions: &Permissions,
) -> ListEventsResponse {
    let limit = match usize::try_from(request.limit).unwrap_or(EVENTS_AT_ONCE_MAX) {
        0 => EVENTS_DEFAULT,
        limit => limit.min(EVENTS_AT_ONCE_MAX),
    };
    let visible = Visible::new(state, permissions);
    let events = state.events_after(request.after_seq, usize::MAX);
    let events =
        events.filter(|event| request.subject.is_empty() || visible.is_about(event, &request.subject));
    let events = events.filter(|event| visible.has_event(event)).take(limit);
    let first = state.events_after(0, 1).next();
    ListEventsResponse {
        events: events.cloned().collect(),
        last_seq: state.last_event(),
        first_seq: first.map_or(0, |event| event.seq),
    }
}

/// Builds the cluster status. With `with_spare`, also runs the slow check for spare failover capacity.
pub(crate) fn cluster(api: &Shared, with_spare: bool) -> Cluster {
    cluster_in(api, || api.consensus.read(State::clone), with_spare)
}

/// Like [`cluster`], from the state that `copy` returns. A copy avoids holding the state lock.
pub(super) fn cluster_in(api: &Shared, copy: impl FnOnce() -> State, with_spare: bool) -> Cluster {
    let mut status = api.consensus.status();
    // Without a quorum no election replaces the last known leader.
    if api.consensus.check_fresh().is_err() {
        status.leader = None;
        for member in status.members.iter_mut().filter(|member| member.role == "leader") {
            let is_me = member.name == api.consensus.me().name;
            member.role = String::from(if is_me { "follower" } else { "unreachable" });
        }
    }
    let state = &copy();
    let checked = with_spare.then_some(state);
    let no_spare = checked.and_then(drover_state::admission::missing_capacity);
    let feature_level = state.feature_level();
    let memory = api.consensus.is_leader().then_some(&*api.memory);
    let availability = availability(state, &status.members, memory);
    let staying_down = checked.map_or_else(Vec::new, |state| {
        drover_state::vms_staying_down(state, &availability.blocks_failover)
    });
    Cluster {
        feature_level,
        feature_level_held: api.consensus.holds_feature_level(),
        supported_feature_level: api.consensus.common_feature_level().max(feature_level),
        id: api.cluster.clone(),
        leader: status.leader.map(|leader| leader.name).unwrap_or_default(),
        members: status.members,
        settings: Some(*state.settings()),
        term: status.term,
        applied: status.applied,
        answered_by: api.consensus.me().name.clone(),
        policy: Some(state.policy()),
        recovery: state.recovery().cloned().map(|recovery| Recovery {
            highest: Vec::new(),
            ..recovery
        }),
        awaited_confirmation: state.awaited_confirmation(),
        no_spare,
        staying_down,
        availability: Some(availability),
        no_failover: checked.and_then(drover_state::vms_without_failover),
        shutdown: drover_state::cluster_shutdown::progress(state),
        spare_known: with_spare,
        ca_until_s: api.consensus.certificates().ca_s,
        renews_certificates: state.authority().is_some(),
        no_state_backup: state.missing_cluster_backup(),
        side_effects: Vec::new(),
    }
}

/// Returns the host with its status, its VMs' resource usage, what holds its drain up, and the last reports of its pools and
/// keeper.
pub(crate) fn with_usage(api: &Shared, state: &State, hosts: &Hosts<'_>, host: &Host, used: Usage) -> Host {
    let mut shown = Host {
        status: Some(hosts.status(host)),
        used_memory_mib: used.memory_mib,
        used_vcpus: used.vcpus,
        vms: used.vms,
        pools: api.memory.leases.pools(name_of(host)),
        witness_problem: Gap::of(host, &api.memory).map_or("", Gap::message).to_owned(),
        stray_runs: Vec::new(),
        drain: drover_state::shown_drain(state, host),
        ..host.clone()
    };
    drains::mark_remaining_vms(state, &mut shown);
    drains::add_delays(state, &mut shown, |migration| {
        api.memory.progress.merge(migration)
    });
    shown
}

/// Adds the status to the response of a change, if that is a VM or a host. A host also gets its usage.
pub(super) fn add_status(api: &Shared, caller: &Caller, response: &mut dyn Any) {
    if let Some(vm) = response.downcast_mut::<Vm>() {
        vm.status = Some(api.read_for(caller, |state| vms::status(state, vm)));
    } else if let Some(host) = response.downcast_mut::<Host>() {
        api.read_for(caller, |state| {
            if state.host(name_of(host)).is_some() {
                let used = state.usage(name_of(host));
                *host = with_usage(api, state, &Hosts::new(state), host, used);
            }
        });
    }
}
