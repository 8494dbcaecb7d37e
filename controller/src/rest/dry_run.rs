//! Dry runs. The routes exist a second time below `/api/v1/dry-run`, where release 0.3.0 answers 404; it would ignore a
//! parameter or a header, and make the change.

use axum::extract::{MatchedPath, Request};
use axum::middleware::Next;
use axum::response::Response;
use drover_proto::{ApiError, Code};
use drover_views::DryRunResultView;
use serde_json::json;
use utoipa::openapi::path::Operation;
use utoipa::openapi::{Components, Ref, RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::auth::SignedIn;
use super::error::RestError;
use super::side_effects::with_key;
use crate::api::{DryRun, no_dry_run};

/// The path prefix of dry runs.
pub(super) const PREFIX: &str = "/api/v1/dry-run";
/// The key that the result of a dry run has in addition.
const KEY: &str = "dry_run";

/// The routes that have a dry run. Each makes one change, with a method that has the option `dry_run`. It answers with that
/// method's response, reads nothing afterwards, and has no effect of its own, such as a cookie.
const ROUTES: &[&str] = &[
    "POST /vms",
    "PATCH /vms/{vm}",
    "DELETE /vms/{vm}",
    "POST /vms/{vm}/start",
    "POST /vms/{vm}/stop",
    "POST /vms/{vm}/shutdown",
    "POST /vms/{vm}/restart",
    "POST /vms/{vm}/nmi",
    "POST /vms/{vm}/rename",
    "POST /vms/{vm}/clone",
    "POST /vms/{vm}/move",
    "POST /vms/{vm}/disks",
    "DELETE /vms/{vm}/disks/{volume}",
    "POST /vms/{vm}/nics",
    "PATCH /vms/{vm}/nics/{nic}",
    "DELETE /vms/{vm}/nics/{nic}",
    "POST /vms/{vm}/snapshots",
    "DELETE /snapshots/{id}",
    "POST /snapshots/{id}/move",
    "POST /snapshots/{id}/restore",
    "POST /migrations",
    "POST /migrations/{id}/cancel",
    "POST /migrations/{id}/postcopy",
    "POST /operations",
    "POST /operations/{id}/cancel",
    "POST /operations/{id}/end",
    "PATCH /hosts/{host}",
    "DELETE /hosts/{host}",
    "POST /hosts/{host}/migration-bandwidth",
    "PATCH /hosts/{host}/bridges",
    "POST /hosts/{host}/cordon",
    "POST /hosts/{host}/uncordon",
    "POST /hosts/{host}/drain",
    "POST /hosts/{host}/abort-drain",
    "POST /hosts/{host}/restore",
    "POST /hosts/{host}/fence",
    "POST /hosts/{host}/confirm-off",
    "POST /hosts/{host}/release",
    "POST /maintenance/runs",
    "POST /maintenance/pause",
    "POST /maintenance/resume",
    "POST /maintenance/abort",
    "POST /maintenance/schedule",
    "DELETE /maintenance/schedule",
    "POST /volumes",
    "PATCH /volumes/{volume}",
    "DELETE /volumes/{volume}",
    "POST /volumes/{volume}/rename",
    "POST /volumes/{volume}/protection",
    "POST /volumes/{volume}/move",
    "POST /volumes/{volume}/move/cancel",
    "POST /volumes/{volume}/backup",
    "POST /pools",
    "DELETE /pools/{pool}",
    "POST /empty-trash",
    "DELETE /trash/{entry}",
    "POST /trash/{entry}/restore",
    "POST /vms/{vm}/backups",
    "DELETE /backup-stores/{store}",
    "POST /backup-policies/{policy}",
    "PATCH /backup-policies/{policy}",
    "DELETE /backup-policies/{policy}",
    "POST /networks",
    "PATCH /networks/{network}",
    "DELETE /networks/{network}",
    "POST /networks/{network}/forwards",
    "DELETE /networks/{network}/forwards/{protocol}/{port}",
    "POST /firewall-policies",
    "POST /firewall-policies/{firewall}/replace",
    "DELETE /firewall-policies/{firewall}",
    "DELETE /notify-targets/{target}",
    "POST /silences",
    "DELETE /silences",
    "POST /users",
    "PATCH /users/{user}",
    "DELETE /users/{user}",
    "POST /tokens",
    "DELETE /tokens/{id}",
    "POST /join-tokens",
    "POST /revocations",
    "POST /quotas",
    "DELETE /quotas/{label}",
    "POST /publications",
    "DELETE /publications/{kind}/{object}",
    "PATCH /cluster/settings",
    "PATCH /cluster/policy",
    "POST /cluster/shutdown",
    "POST /cluster/start",
];

/// Middleware for all routes below [`PREFIX`].
pub(super) async fn mark(path: MatchedPath, mut request: Request, next: Next) -> Result<Response, RestError> {
    let route = format!(
        "{} {}",
        request.method(),
        path.as_str().trim_start_matches(PREFIX)
    );
    if !ROUTES.contains(&route.as_str()) {
        return Err(no_dry_run(&route).into());
    }
    let dry_run = DryRun::default();
    let Some(signed_in) = request.extensions_mut().get_mut::<SignedIn>() else {
        return Err(ApiError::new(Code::Unauthenticated, "this request needs a token or a session").into());
    };
    signed_in.caller.dry_run = Some(dry_run.clone());
    let response = next.run(request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let report = json!(DryRunResultView::from(dry_run.report()));
    Ok(with_key(response, KEY, report).await)
}

/// Names the route's dry run in its description, and returns whether it has one. `path` is below the API's prefix.
pub(super) fn describe_route(method: &str, path: &str, operation: &mut Operation) -> bool {
    let has_dry_run = ROUTES.contains(&format!("{method} {path}").as_str());
    if has_dry_run {
        let earlier = operation.description.take().map(|text| text + "\n\n");
        let earlier = earlier.unwrap_or_default();
        operation.description = Some(format!("{earlier}Dry run: `{method} {PREFIX}{path}`."));
    }
    has_dry_run
}

/// Adds the key as an optional property to the schemas with these names.
pub(super) fn describe(components: &mut Components, names: &[String]) {
    let mut schemas = vec![(DryRunResultView::name().into_owned(), DryRunResultView::schema())];
    DryRunResultView::schemas(&mut schemas);
    for (name, mut schema) in schemas {
        if let RefOr::T(Schema::Object(view)) = &mut schema {
            view.required = view.properties.keys().cloned().collect();
        }
        components.schemas.entry(name).or_insert(schema);
    }
    for name in names {
        if let Some(RefOr::T(Schema::Object(result))) = components.schemas.get_mut(name) {
            let property = RefOr::Ref(Ref::from_schema_name(DryRunResultView::name()));
            result.properties.insert(KEY.to_owned(), property);
        }
    }
}
