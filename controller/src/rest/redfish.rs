//! Connects the Redfish service to the operations, log-ins and limits that REST uses.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::Extensions;
use axum::routing::any;
use drover_proto::ApiError;
use drover_proto::v1::{CreatedToken, Event, LogInRequest, Role};
use drover_redfish::{Backend, Caller, Cd, Operations, Redfish, add_side_effects};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::Status;

use super::auth::{SignedIn, address_of};
use super::request::Call;
use super::{Rest, access, events};
use crate::api::with_side_effects;

/// Whether the path belongs to the Redfish service.
pub(super) fn is_redfish(path: &str) -> bool {
    path == "/redfish" || path.starts_with("/redfish/")
}

pub(super) fn routes(rest: &Rest) -> Router<Rest> {
    let service = Arc::new(Redfish::new(Box::new(rest.clone())));
    let serve = any(move |request: Request| async move {
        let from = address_of(&request);
        let (response, effects) = with_side_effects(service.serve(from, request)).await;
        add_side_effects(response, &effects).await
    });
    ["/redfish", "/redfish/", "/redfish/{*path}"]
        .into_iter()
        .fold(Router::new(), |routes, path| routes.route(path, serve.clone()))
}

#[tonic::async_trait]
impl Backend for Rest {
    fn operations(&self) -> &Operations {
        &self.api
    }

    async fn authenticate(&self, token: &str, from: IpAddr) -> Result<Box<dyn Caller>, ApiError> {
        Ok(Box::new(User {
            signed_in: SignedIn::new(&self.api, token, from).await?,
            rest: self.clone(),
        }))
    }

    async fn log_in(&self, name: &str, password: &str, from: IpAddr) -> Result<CreatedToken, ApiError> {
        let request = LogInRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            ..LogInRequest::default()
        };
        Ok(access::create_session(self, from, request).await?.0)
    }

    async fn read_body(&self, sender: String, body: Body, bytes_max: usize) -> Result<Bytes, Status> {
        self.limits.read(sender, bytes_max, body).await
    }
}

struct User {
    rest: Rest,
    signed_in: SignedIn,
}

#[tonic::async_trait]
impl Caller for User {
    fn name(&self) -> &str {
        &self.signed_in.caller.identity.name
    }

    fn has_cluster_role(&self, role: Role) -> bool {
        let permissions = self.rest.api.permissions(&self.signed_in.caller);
        permissions.is_ok_and(|permissions| permissions.may(role, None))
    }

    fn extensions(&self, if_match: Option<String>) -> Extensions {
        let mut caller = self.signed_in.caller.clone();
        caller.if_match = if_match;
        let mut extensions = Extensions::new();
        extensions.insert(caller);
        extensions
    }

    async fn events(&self, after: Option<u64>) -> Result<Option<(u64, BoxStream<'static, Event>)>, ApiError> {
        let call = Call::new(&self.rest, self.signed_in.clone());
        let followed = events::follow(call, String::new(), after)
            .await
            .map_err(|status| ApiError::from(&status))?;
        Ok(followed.ok().map(|(last, events)| (last, events.boxed())))
    }

    async fn change_cd(&self, vm: &str, cd: Cd<'_>) -> Result<(), ApiError> {
        let (api, caller) = (&self.rest.api, &self.signed_in.caller);
        match cd {
            Cd::None => api.change_cd(&self.rest.downloads, caller, vm, "").await,
            Cd::Image(name) => api.change_cd(&self.rest.downloads, caller, vm, name).await,
            Cd::Url(url) => api.insert_from_url(&self.rest.downloads, caller, vm, url).await,
        }
    }
}
