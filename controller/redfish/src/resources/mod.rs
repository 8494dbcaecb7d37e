//! The resource tree.

mod accounts;
mod boot;
mod devices;
mod events;
mod host_tasks;
mod hosts;
mod media;
mod migrations;
mod operations;
mod power;
mod root;
mod sessions;
mod task_service;
mod tasks;
mod vms;

use std::net::IpAddr;

use axum::http::Method;
use axum::http::request::Parts;

use crate::Redfish;
use crate::protocol::call::{Answer, Call};
use crate::protocol::route::{Route, VmPart};

/// Answers a request that needs no credentials.
pub(crate) async fn answer_stranger(
    service: &Redfish,
    route: Route<'_>,
    head: &Parts,
    body: &[u8],
    from: IpAddr,
) -> Answer {
    match route {
        Route::Sessions => sessions::create(service, head, body, from).await,
        _ => Ok(root::document(route, &head.headers)),
    }
}

/// Answers a request whose method the route allows.
pub(crate) async fn answer(call: &Call<'_>, route: Route<'_>) -> Answer {
    dispatch(call, route)
        .await
        .map_err(|fault| fault.at(call.head.uri.path()))
}

async fn dispatch(call: &Call<'_>, route: Route<'_>) -> Answer {
    let resource = match (route, &call.head.method) {
        (Route::Vm(vm, VmPart::System), &Method::PATCH) => return vms::change(call, vm).await,
        (Route::Vm(vm, VmPart::Reset), _) => return power::reset(call, vm).await,
        (Route::Vm(vm, VmPart::Migrate), _) => return migrations::start(call, vm).await,
        (Route::Vm(vm, VmPart::InsertMedia), _) => return media::insert(call, vm).await,
        (Route::Vm(vm, VmPart::EjectMedia), _) => return media::eject(call, vm).await,
        (Route::Drain(host), _) => return host_tasks::drain(call, host).await,
        (Route::Restore(host), _) => return host_tasks::restore(call, host).await,
        (Route::Session(id), &Method::DELETE) => return sessions::delete(call, id).await,
        (Route::Accounts, &Method::POST) => return accounts::create(call).await,
        (Route::Account(name), &Method::PATCH) => return accounts::change(call, name).await,
        (Route::Account(name), &Method::DELETE) => return accounts::delete(call, name).await,
        (Route::Task(id) | Route::TaskMonitor(id), &Method::DELETE) => {
            return task_service::cancel(call, id).await;
        }
        (Route::TaskMonitor(id), _) => return task_service::find(call, id).await?.monitor(),
        (Route::EventStream, _) => return events::stream(call).await,

        (Route::Systems, _) => vms::collection(call).await?,
        (Route::Vm(vm, VmPart::System), _) => vms::system(call, &vms::find(call, vm).await?)?,
        (Route::Vm(vm, VmPart::Devices(kind, id)), _) => devices::find(call, vm, kind, id).await?,
        (Route::Host(host), _) => hosts::system(call, host).await?,
        (Route::Managers, _) => root::managers(),
        (Route::Manager, _) => root::manager(),
        (Route::SessionService, _) => sessions::service(),
        (Route::Sessions, _) => sessions::collection(call).await?,
        (Route::Session(id), _) => sessions::session(&sessions::find(call, id).await?),
        (Route::AccountService, _) => accounts::service(),
        (Route::Accounts, _) => accounts::collection(call).await?,
        (Route::Account(name), _) => accounts::account(&accounts::find(call, name).await?),
        (Route::Roles, _) => accounts::roles(),
        (Route::Role(id), _) => accounts::role(id).ok_or_else(|| call.missing("no role has this id"))?,
        (Route::TaskService, _) => task_service::service(),
        (Route::Tasks, _) => task_service::collection(call).await?,
        (Route::Task(id), _) => task_service::find(call, id).await?.resource(),
        (Route::SubTasks(id), _) => task_service::find(call, id).await?.subtask_collection(),
        (Route::EventService, _) => events::service(),
        (Route::Versions | Route::Root | Route::ServiceDocument | Route::Metadata | Route::Schema(_), _) => {
            return Ok(root::document(route, &call.head.headers));
        }
    };
    Ok(resource.read(&call.head.headers))
}
