//! Refuses query parameters that a route does not take, before its handler runs. A client that sends `?dry_run=true` to a
//! route without that parameter must not get the real thing.
//!
//! The OpenAPI document says what each route takes, so a new route needs no code for this. The keys of a JSON body are
//! checked by its type; a test requires `deny_unknown_fields` of every such type.
//!
//! Only the routes below `/api/v1` are checked. The others get their parameters from identity providers, load balancers
//! and the web console's own addresses, or follow the rules of Redfish.

use std::collections::HashMap;
use std::sync::LazyLock;

use axum::extract::{MatchedPath, Request};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{Operation, ParameterIn};

use super::error::RestError;
use super::{PREFIX, dry_run, wrong_method};

/// The names of the query parameters, by route pattern and method.
static PARAMETERS: LazyLock<HashMap<(String, Method), Vec<String>>> = LazyLock::new(|| {
    let mut all = HashMap::new();
    for (path, item) in super::routes().into_openapi().paths.paths {
        for (method, operation) in [
            (Method::HEAD, &item.get),
            (Method::GET, &item.get),
            (Method::POST, &item.post),
            (Method::PATCH, &item.patch),
            (Method::DELETE, &item.delete),
        ] {
            if let Some(operation) = operation {
                all.insert((path.clone(), method), query_parameters(operation));
            }
        }
    }
    all
});

fn query_parameters(operation: &Operation) -> Vec<String> {
    let all = operation.parameters.iter().flatten();
    let names = all.filter_map(|parameter| match parameter {
        RefOr::T(parameter) if parameter.parameter_in == ParameterIn::Query => Some(parameter.name.clone()),
        _ => None,
    });
    names.collect()
}

/// Middleware for all routes. A method that the document does not describe is refused too.
pub(super) async fn check(path: MatchedPath, request: Request, next: Next) -> Result<Response, RestError> {
    // A dry run takes the parameters of its change.
    let route = (
        path.as_str().replacen(dry_run::PREFIX, PREFIX, 1),
        request.method().clone(),
    );
    let Some(known) = PARAMETERS.get(&route) else {
        return Err(wrong_method(request).await);
    };
    check_query(request.uri().query().unwrap_or_default(), known)?;
    Ok(next.run(request).await)
}

fn check_query(query: &str, known: &[String]) -> Result<(), RestError> {
    let mut names = url::form_urlencoded::parse(query.as_bytes()).map(|(name, _)| name);
    let Some(unknown) = names.find(|name| !known.iter().any(|known| known == name)) else {
        return Ok(());
    };
    let remedy = if known.is_empty() {
        "this route takes none".to_owned()
    } else {
        format!("expected one of {}", known.join(", "))
    };
    let message = format!("unknown query parameter {unknown:?}; {remedy}");
    Err(RestError::invalid(&unknown, message))
}
