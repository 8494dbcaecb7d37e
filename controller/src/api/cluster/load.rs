//! Handlers that return the measured load of VMs and hosts.

use std::collections::BTreeSet;
use std::time::Instant;

use drover_proto::v1::{
    CurrentLoad, CurrentLoads, GetLoadRequest, ListHostLoadsRequest, ListVmLoadsRequest, LoadHistory, Vm,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, host_of, occupies};

use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::shown::not_found;
use crate::api::{Shared, limit_of};

pub(crate) fn list_vms(
    api: &Shared,
    request: &ListVmLoadsRequest,
    reader: &Reader,
) -> Result<CurrentLoads, ApiError> {
    let (state, now) = (api.consensus.read(State::clone), Instant::now());
    let visible = Visible::new(&state, &reader.permissions);
    let loads = candidates(&state, request)
        .filter(|vm| visible.has_vm(vm) && (request.host.is_empty() || host_of(vm) == request.host))
        .filter_map(|vm| {
            let (name, load) = api.memory.loads.current_of_vm(vm, now)?;
            (name > request.after.as_str()).then(|| CurrentLoad {
                name: name.to_owned(),
                host: host_of(vm).to_owned(),
                load: Some(load),
            })
        });
    Ok(CurrentLoads {
        loads: loads.take(limit_of(request.limit)).collect(),
    })
}

/// Candidate VMs for the request, from the most selective index, sorted by name.
fn candidates<'a>(
    state: &'a State,
    request: &'a ListVmLoadsRequest,
) -> Box<dyn Iterator<Item = &'a Vm> + 'a> {
    if !request.names.is_empty() {
        Box::new(
            BTreeSet::from_iter(&request.names)
                .into_iter()
                .filter_map(|name| state.vm(name)),
        )
    } else if !request.host.is_empty() {
        Box::new(state.vms_on(&request.host))
    } else {
        Box::new(state.vms_after(&request.after))
    }
}

pub(crate) fn list_hosts(api: &Shared, _: &ListHostLoadsRequest) -> Result<CurrentLoads, ApiError> {
    let state = api.consensus.read(State::clone);
    let hosts = api.memory.loads.current_of_hosts(&state, Instant::now());
    let loads = hosts.into_iter().map(|(name, load)| CurrentLoad {
        name: name.to_owned(),
        host: String::new(),
        load: Some(load),
    });
    Ok(CurrentLoads {
        loads: loads.collect(),
    })
}

pub(crate) fn of_vm(api: &Shared, GetLoadRequest { name }: &GetLoadRequest) -> Result<LoadHistory, ApiError> {
    api.consensus.read(|state| {
        let vm = state
            .vm(name)
            .ok_or_else(|| not_found(Code::VmNotFound, "name", name, "no VM has this name"))?;
        let now_ms = api.consensus.now_ms(state);
        let history = api
            .memory
            .loads
            .of_vm(vm, |series| Some(series.history(Instant::now(), now_ms)));
        let mut history = history.unwrap_or_default();
        history.current = history.current.filter(|_| occupies(vm));
        Ok(history)
    })
}

pub(crate) fn of_host(
    api: &Shared,
    GetLoadRequest { name }: &GetLoadRequest,
) -> Result<LoadHistory, ApiError> {
    let now_ms = api
        .consensus
        .read(|state| state.host(name).map(|_| api.consensus.now_ms(state)));
    let missing = "no host of this name is registered";
    let now_ms = now_ms.ok_or_else(|| not_found(Code::HostNotFound, "name", name, missing))?;
    let history = api
        .memory
        .loads
        .of_host(name, |series| Some(series.history(Instant::now(), now_ms)));
    Ok(history.unwrap_or_default())
}
