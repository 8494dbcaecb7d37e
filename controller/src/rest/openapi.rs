//! Generates the OpenAPI 3.1 document from the routes, and adds their common parts:
//! path parameters, headers and error responses.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn, PathItem};
use utoipa::openapi::schema::{Object, Type};
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Components, Content, Info, OpenApi, Ref, RefOr, Required, Response, ResponseBuilder, SecurityRequirement,
};
use utoipa::{PartialSchema, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::auth::SESSION_COOKIE;
use super::error::Refusal;
use super::id_headers::OPERATION;
use super::{PREFIX, Rest, dry_run, side_effects};

/// The operation id of the only route that needs no token.
const LOG_IN: &str = "log_in";
/// The routes that take `Drover-Operation`.
const OPERATION_STEPS: [&str; 6] = [
    "create_vm",
    "create_volume",
    "create_network",
    "create_snapshot",
    "import_image",
    "import_image_from_url",
];
const ABOUT: &str = "The operations of a Drover cluster, in JSON. Objects have the same keys as with `ctl -o json`; a missing value is \
     `null`. Send a token in the header `Authorization: Bearer TOKEN`.";

/// Descriptions of the path parameters.
const NAMES: [(&str, &str); 24] = [
    ("vm", "Name of the VM"),
    ("host", "Name of the host"),
    ("controller", "Name of the controller"),
    ("volume", "Name of the volume"),
    ("pool", "Name of the pool"),
    ("disk", "UUID of the OSD, or its number as `3` or `osd.3`"),
    ("network", "Name of the network"),
    ("image", "Name of the image"),
    (
        "nic",
        "MAC address of the NIC, or the name of its network if the VM has only one NIC in that network",
    ),
    ("snapshot", "Name or ID of the snapshot"),
    ("store", "Name of the backup store"),
    ("policy", "Name of the backup policy"),
    ("backup", "ID of the backup"),
    ("port", "Number of the port"),
    ("protocol", "`tcp` or `udp`"),
    ("firewall", "Name of the firewall policy"),
    ("target", "Name of the notification target"),
    ("user", "Name of the user"),
    ("label", "Label of the team, such as `team=web`; percent-encoded"),
    ("kind", "`template`, `image` or `network`"),
    ("object", "Name of the published VM, image or network"),
    (
        "entry",
        "ID of an entry of the trash, such as `db@7`, or its name",
    ),
    ("run", "Number of the maintenance run"),
    ("id", "ID of the object"),
];

static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_pretty_json().unwrap_or_default());

pub(super) fn routes() -> OpenApiRouter<Rest> {
    OpenApiRouter::new().routes(routes!(get_description))
}

/// Get this OpenAPI document
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, description = "OpenAPI 3.1", content_type = "application/json")))]
async fn get_description() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], DOCUMENT.as_str())
}

/// Sets the OpenAPI tag of all `routes`.
pub(super) fn tagged(mut routes: OpenApiRouter<Rest>, tag: &str) -> OpenApiRouter<Rest> {
    let paths = &mut routes.get_openapi_mut().paths.paths;
    for (_, operation) in paths.values_mut().flat_map(operations) {
        operation.tags = Some(vec![tag.to_owned()]);
    }
    routes
}

/// The operations of a path, each with its method.
fn operations(item: &mut PathItem) -> impl Iterator<Item = (&'static str, &mut Operation)> {
    let all = [
        ("GET", &mut item.get),
        ("POST", &mut item.post),
        ("PATCH", &mut item.patch),
        ("DELETE", &mut item.delete),
    ];
    all.into_iter()
        .filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

fn document() -> OpenApi {
    let mut document = super::routes().into_openapi();
    document.info = Info::new("Drover", "1");
    document.info.description = Some(ABOUT.to_owned());
    let scheme = |name: &str| SecurityRequirement::new(name, [] as [&str; 0]);
    document.security = Some(vec![scheme("token"), scheme("session")]);
    let mut results = BTreeSet::from([Refusal::name().into_owned()]);
    let mut dry_run_results = Vec::new();
    for (path, item) in &mut document.paths.paths {
        item.parameters = names_in(path);
        for (method, operation) in operations(item) {
            let changes = method != "GET";
            complete(operation, changes);
            if changes {
                results.extend(side_effects::result_schemas(operation));
            }
            if dry_run::describe_route(method, path.trim_start_matches(PREFIX), operation) {
                dry_run_results.extend(side_effects::result_schemas(operation));
            }
        }
    }
    drover_views::require_all_keys(&mut document);
    let components = document.components.get_or_insert_default();
    add_common(components);
    side_effects::describe(components, &results);
    dry_run::describe(components, &dry_run_results);
    document
}

fn names_in(path: &str) -> Option<Vec<RefOr<Parameter>>> {
    let name = |segment: &str| segment.strip_prefix('{')?.strip_suffix('}').map(str::to_owned);
    let parameter = |name: String| {
        let about = NAMES
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, about)| *about);
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Path)
            .required(Required::True)
            .description(about)
            .schema(Some(Object::with_type(Type::String)));
        RefOr::T(parameter.build())
    };
    let parameters: Vec<_> = path.split('/').filter_map(name).map(parameter).collect();
    (!parameters.is_empty()).then_some(parameters)
}

fn complete(operation: &mut Operation, changes: bool) {
    let id = operation.operation_id.as_deref().unwrap_or_default();
    let (is_log_in, is_step) = (id == LOG_IN, OPERATION_STEPS.contains(&id));
    if is_log_in {
        operation.security = Some(Vec::new());
    }
    let responses = &mut operation.responses.responses;
    for response in responses.values_mut() {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            "Success".clone_into(&mut response.description);
        }
    }
    let refusal = Ref::new("#/components/responses/Refusal");
    responses.insert("default".to_owned(), RefOr::Ref(refusal));
    if changes && !is_log_in {
        let names = ["IdempotencyKey", "IfMatch"]
            .into_iter()
            .chain(is_step.then_some("DroverOperation"));
        let headers = names.map(|name| Ref::new(format!("#/components/parameters/{name}")));
        let parameters = operation.parameters.get_or_insert_default();
        parameters.extend(headers.map(RefOr::Ref));
    }
}

fn add_common(components: &mut Components) {
    let mut schemas = vec![(Refusal::name().into_owned(), Refusal::schema())];
    Refusal::schemas(&mut schemas);
    components.schemas.extend(schemas);
    components
        .responses
        .insert("Refusal".to_owned(), RefOr::T(refusal()));
    let header = |name: &str, about: &str| {
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some(about))
            .schema(Some(Object::with_type(Type::String)));
        RefOr::T(parameter.build())
    };
    let key = "Client-chosen ID of this change, at most 120 characters. A retry with the same ID changes nothing and returns the first answer.";
    let tag = "ETag from an earlier answer, or a list of them. The change is refused with status 412 if the object's configuration has changed since.";
    let operation = "ID of a running operation from `POST /operations`. The new object is removed if that operation fails, is cancelled or is abandoned.";
    components.parameters.extend([
        ("DroverOperation".to_owned(), header(OPERATION, operation)),
        ("IdempotencyKey".to_owned(), header("Idempotency-Key", key)),
        ("IfMatch".to_owned(), header("If-Match", tag)),
    ]);
    let token = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .bearer_format("drover_ID_SECRET");
    let session = ApiKeyValue::with_description(SESSION_COOKIE, "Session cookie, set by `POST /session`");
    components.security_schemes.extend([
        ("token".to_owned(), RefOr::T(SecurityScheme::Http(token.build()))),
        (
            "session".to_owned(),
            RefOr::T(SecurityScheme::ApiKey(ApiKey::Cookie(session))),
        ),
    ]);
}

fn refusal() -> Response {
    let schema = Ref::from_schema_name(Refusal::name());
    ResponseBuilder::new()
        .description("The request was refused. The error code determines the HTTP status.")
        .content("application/json", Content::new(Some(schema)))
        .build()
}
