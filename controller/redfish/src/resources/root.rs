//! The resources that need no authentication, and the manager resource.

use axum::Json;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::protocol::resource::{Resource, link, status};
use crate::protocol::route::{
    ACCOUNT_SERVICE, EVENT_SERVICE, MANAGER, MANAGERS, ROOT, Route, SESSION_SERVICE, SESSIONS, SYSTEMS,
    TASK_SERVICE,
};
use crate::protocol::schema;

pub(super) const VENDOR: &str = "Drover";
/// The version of DSP0266.
const REDFISH_VERSION: &str = "1.17.0";
/// The links of the service root.
const SERVICES: [(&str, &str); 6] = [
    ("Systems", SYSTEMS),
    ("Managers", MANAGERS),
    ("SessionService", SESSION_SERVICE),
    ("AccountService", ACCOUNT_SERVICE),
    ("Tasks", TASK_SERVICE),
    ("EventService", EVENT_SERVICE),
];

pub(super) fn document(route: Route<'_>, headers: &HeaderMap) -> Response {
    let xml = [(CONTENT_TYPE, "application/xml;charset=utf-8")];
    match route {
        Route::Versions => Json(json!({"v1": format!("{ROOT}/")})).into_response(),
        Route::Metadata => (xml, schema::metadata(&format!("{ROOT}/Schemas"))).into_response(),
        Route::Schema(content) => (xml, content).into_response(),
        Route::ServiceDocument => {
            let entries = [("Service", "/redfish/v1/"), ("Sessions", SESSIONS)]
                .into_iter()
                .chain(SERVICES);
            let value: Vec<_> = entries
                .map(|(name, url)| json!({"name": name, "kind": "Singleton", "url": url}))
                .collect();
            Json(json!({"@odata.context": format!("{ROOT}/$metadata"), "value": value})).into_response()
        }
        _ => service_root().read(headers),
    }
}

fn service_root() -> Resource {
    let mut properties = json!({
        "Id": "RootService",
        "RedfishVersion": REDFISH_VERSION,
        "Vendor": VENDOR,
        "Product": VENDOR,
        "ProtocolFeaturesSupported": {
            "ExcerptQuery": false,
            "FilterQuery": false,
            "OnlyMemberQuery": false,
            "SelectQuery": false,
        },
        "Links": {"Sessions": link(SESSIONS), "ManagerProvidingService": link(MANAGER)},
    });
    for (name, uri) in SERVICES {
        properties[name] = link(uri);
    }
    Resource::new(schema::SERVICE_ROOT, format!("{ROOT}/"), "Drover", properties)
}

pub(super) fn managers() -> Resource {
    Resource::collection(schema::MANAGERS, MANAGERS, "Managers", [MANAGER.to_owned()])
}

pub(super) fn manager() -> Resource {
    let properties = json!({
        "ManagerType": "Service",
        "Manufacturer": VENDOR,
        "Model": "drover-controller",
        "FirmwareVersion": env!("CARGO_PKG_VERSION"),
        "Status": status("Enabled", "OK"),
    });
    Resource::new(schema::MANAGER, MANAGER, "The cluster's controllers", properties)
}
