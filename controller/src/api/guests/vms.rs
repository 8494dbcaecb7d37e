//! Handlers for VMs. Responses include status from the leader's memory.

use drover_proto::levels::Leveled;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVm, CreateVmRequest, ExplainPlacementRequest, GetVmRequest, ListVmsRequest, ListVmsResponse,
    PlacementExplanation, RestartPolicy, UpdateVmRequest, Vm, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::OWN_HOST_RESTARTS;
use drover_state::{State, cloud_input, with_field_of_request};
use drover_views::vm_state_word;

use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::api::calls::on_leader::Call;
use crate::api::calls::requests::check_admission;
use crate::api::calls::shown::not_found;
use crate::api::cluster::admission;
use crate::api::storage::images::check_boot_images;
use crate::api::{Shared, contains_ignoring_case};
use crate::status::vms::with_status;

/// Creates a VM after validating its boot images and cloud-init data.
pub(crate) async fn create(call: Call, mut request: CreateVmRequest) -> Result<Vm, ApiError> {
    if let Some(spec) = &mut request.spec {
        // Only the cluster sets these fields.
        spec.uuid.clear();
        (spec.cloud_init_revision, spec.cloud_init_instance) = (0, 0);
        spec.clear_boot_devices();
        // Strip the hint fields above the cluster's feature level. Requests with other newer fields were already refused.
        let level = call.api.consensus.read(State::feature_level);
        spec.strip_to(level);
        if spec.restart == 0 && level >= OWN_HOST_RESTARTS {
            spec.set_restart(RestartPolicy::Auto);
        }
    }
    check_boot_images(&call.api, request.spec.as_ref())?;
    let mut spec = request.spec.clone();
    cloud_input::prepare(spec.as_mut())?;
    if call
        .api
        .consensus
        .read(|state| state.feature_level() >= cloud_input::REWRITES)
    {
        request.spec = spec;
    }
    let _guard = check_admission(&call, &request, Some(admission::create)).await?;
    let create = Kind::CreateVm(CreateVm {
        spec: request.spec,
        start: request.start,
    });
    call.change(&request.request_id, create).await
}

/// Changes a VM, after the checks of [`create`] for its new images and cloud-init options.
pub(crate) async fn update(call: Call, mut request: UpdateVmRequest) -> Result<Vm, ApiError> {
    let mut new = call.api.consensus.read(|state| {
        let now = state.vm(&request.vm).and_then(|vm| vm.spec.as_ref());
        let changed = |asked: &Option<String>, now: Option<&String>| {
            asked.clone().filter(|name| Some(name) != now).unwrap_or_default()
        };
        VmSpec {
            kernel: changed(&request.kernel, now.map(|spec| &spec.kernel)),
            initrd: changed(&request.initrd, now.map(|spec| &spec.initrd)),
            cloud_init: request.cloud_init.as_ref().and_then(|change| change.set.clone()),
            ..VmSpec::default()
        }
    });
    check_boot_images(&call.api, Some(&new)).map_err(with_field_of_request)?;
    cloud_input::prepare(Some(&mut new)).map_err(with_field_of_request)?;
    if let Some(change) = &mut request.cloud_init {
        change.set = new.cloud_init;
    }
    let _guard = check_admission(&call, &request, Some(admission::update)).await?;
    let request_id = std::mem::take(&mut request.request_id);
    call.change(&request_id, Kind::UpdateVm(request)).await
}

/// Lists VMs. Clones only the VMs that are returned.
pub(crate) fn list(
    api: &Shared,
    request: &ListVmsRequest,
    reader: &Reader,
) -> Result<ListVmsResponse, ApiError> {
    let term = *api.consensus.leadership().borrow();
    let limit = match request.limit {
        0 => usize::MAX,
        limit => limit as usize,
    };
    let freezes = &api.memory.freezes;
    let vms = api.consensus.read(|state| {
        let visible = Visible::new(state, &reader.permissions);
        let wanted = state
            .vms_after(&request.after)
            .filter(|vm| visible.has_vm(vm) && is_asked_for(request, vm, freezes.state_of(term, vm)));
        // Count them first, because a growing list of these large records would be copied to fresh pages many times.
        let page: Vec<&Vm> = wanted.take(limit).collect();
        let shown = page.into_iter().map(|vm| Vm {
            operation: state.operation_of_vm(vm),
            restoring_backup: state.restoring_backup(vm),
            ..drover_state::without_secrets(vm)
        });
        shown
            .map(|vm| with_host_reason(state, freezes.merge(term, vm)))
            .map(drover_state::with_restore_wait)
            .map(|vm| with_status(state, vm))
            .collect()
    });
    Ok(ListVmsResponse { vms })
}

/// Whether a VM in this state passes the filters of a list.
fn is_asked_for(request: &ListVmsRequest, vm: &Vm, state: VmState) -> bool {
    let Some(spec) = &vm.spec else {
        return false;
    };
    let host = vm.placement.as_ref().map_or("", |placement| &placement.host);
    let contains = |text: &String| {
        let addresses = spec.nics.iter().map(|nic| &nic.ip);
        let mut texts = std::iter::once(&spec.name).chain(&spec.labels).chain(addresses);
        texts.any(|part| contains_ignoring_case(part, text))
    };
    let ListVmsRequest { label, search, .. } = request;
    request
        .state
        .as_ref()
        .is_none_or(|word| vm_state_word(state) == word)
        && request.host.as_ref().is_none_or(|wanted| host == wanted)
        && label.as_ref().is_none_or(|label| spec.labels.contains(label))
        && search.as_ref().is_none_or(contains)
}

pub(crate) fn explain_placement(
    api: &Shared,
    request: &ExplainPlacementRequest,
) -> Result<PlacementExplanation, ApiError> {
    api.consensus
        .read(|state| drover_state::placement::explain(state, &request.vm))
}

pub(crate) fn get(api: &Shared, request: &GetVmRequest) -> Result<Vm, ApiError> {
    let term = *api.consensus.leadership().borrow();
    let shown = |vm: &Vm| match request.with_user_data {
        true => Vm {
            seed: None,
            last_crash: drover_state::without_secrets(vm).last_crash,
            ..vm.clone()
        },
        false => drover_state::without_secrets(vm),
    };
    let vm = api.consensus.read(|state| {
        let vm = state.vm(&request.name)?;
        Some(Vm {
            operation: state.operation_of_vm(vm),
            restoring_backup: state.restoring_backup(vm),
            broken_rules: drover_state::broken_rules(state, vm),
            forwards: state.published_ports_of(&request.name),
            no_failover: drover_state::failover_obstacle(state, vm),
            // Stale reads omit the power state: a stale "off" would let a second machine take over.
            power: if request.allow_stale {
                0
            } else {
                drover_state::power(state, vm, api.consensus.now_ms(state)).into()
            },
            ..shown(vm)
        })
    });
    let vm = vm.map(|vm| api.memory.freezes.merge(term, api.memory.snapshots.merge_vm(vm)));
    let described = |state: &State, vm: Vm| {
        let vm = drover_state::with_restore_wait(with_host_reason(state, vm));
        with_status(state, vm)
    };
    let vm = vm.map(|vm| api.consensus.read(|state| described(state, vm)));
    vm.ok_or_else(|| not_found(Code::VmNotFound, "name", &request.name, "no VM has this name"))
}

/// Every request about a VM on an unreachable host waits for that host, so the VM's reason names it.
fn with_host_reason(state: &State, mut vm: Vm) -> Vm {
    if let Some(why) = state.unreachable_reason(&vm) {
        vm.reason = Some(why);
    }
    vm
}
