//! DMTF Redfish at `/redfish/v1`: each VM looks like a server with a BMC (docs/reference/redfish.md).
//!
//! ```text
//!   request ── route ── auth ── resource ── Backend: the operations of gRPC and REST, in the caller's name
//! ```
//!
//! The service stores no resources. It computes them from the controller's operations, which also check permissions.
//!
//! | folder | what |
//! | --- | --- |
//! | `protocol` | the rules of DSP0266 that hold for all resources: paths, authentication, bodies, ETags, errors |
//! | `resources` | one file for each part of the tree |
//! | `../schemas` | the CSDL of the OEM actions and properties |

mod backend;
mod protocol;
mod resources;

use std::net::IpAddr;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::Request;
use axum::http::header::ALLOW;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use drover_proto::{ApiError, Code};
use tokio::time::timeout;

pub use self::backend::{Backend, Caller, Cd, Operations};
use self::protocol::auth::Logins;
use self::protocol::call::Call;
use self::protocol::fault::Fault;
use self::protocol::route::{self, Route, VmPart};
pub use self::protocol::side_effects::add_side_effects;

/// Timeout until a response starts. Does not apply to downloads.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a path with its query, in bytes.
const URI_BYTES_MAX: usize = 4096;
/// Maximum size of a request body, in bytes. The largest bodies contain a URL.
const BODY_BYTES_MAX: usize = 16 << 10;
const ODATA_VERSION: &str = "odata-version";

/// The Redfish service of one controller.
pub struct Redfish {
    backend: Box<dyn Backend>,
    logins: Logins,
}

impl Redfish {
    /// Creates the service.
    pub fn new(backend: Box<dyn Backend>) -> Self {
        Self {
            backend,
            logins: Logins::new(),
        }
    }

    /// Answers a request for `/redfish` or a path below it, which came from the address `from`.
    pub async fn serve(&self, from: IpAddr, request: Request) -> Response {
        let segments = route::segments(request.uri().path());
        let route = Route::parse(&segments);
        let answer = Box::pin(self.answer(from, route, request));
        let answer = match route {
            Some(Route::Vm(_, VmPart::InsertMedia)) => Ok(answer.await),
            _ => timeout(ANSWER_TIMEOUT, answer).await,
        };
        let answer = answer.unwrap_or_else(|_| {
            let message = format!("no answer within {} s; try again", ANSWER_TIMEOUT.as_secs());
            Err(ApiError::new(Code::NoLeader, message).into())
        });
        let mut response = answer.unwrap_or_else(Fault::into_response);
        let names_methods =
            response.status().is_success() || response.status() == StatusCode::METHOD_NOT_ALLOWED;
        let headers = response.headers_mut();
        headers.insert(ODATA_VERSION, HeaderValue::from_static("4.0"));
        if let Some(route) = route.filter(|_| names_methods) {
            headers.insert(ALLOW, HeaderValue::from_static(route.methods()));
        }
        response
    }

    async fn answer(
        &self,
        from: IpAddr,
        route: Option<Route<'_>>,
        request: Request,
    ) -> Result<Response, Fault> {
        let (head, body) = request.into_parts();
        let caller = match route {
            Some(route) if route.is_open(&head.method) => None,
            // Authenticate first, so that other checks leak nothing to anonymous clients.
            _ => Some(self.logins.authenticate(&*self.backend, &head, from).await?),
        };
        // Read the body first: a client that is disconnected while sending would miss the error.
        let body = match head.method {
            Method::POST | Method::PATCH => {
                let sender = caller.as_ref().map(|caller| format!("user/{}", caller.name()));
                let sender = sender.unwrap_or_else(|| format!("address/{from}"));
                self.backend.read_body(sender, body, BODY_BYTES_MAX).await?
            }
            _ => Bytes::new(),
        };
        let route = check_head(&head, route)?;
        match caller {
            Some(caller) => resources::answer(&Call::new(&*self.backend, caller, head, body), route).await,
            None => resources::answer_stranger(self, route, &head, &body, from).await,
        }
    }
}

fn check_head<'a>(head: &Parts, route: Option<Route<'a>>) -> Result<Route<'a>, Fault> {
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    if path.len() + query.len() > URI_BYTES_MAX {
        let text = format!("the path and the query have more than {URI_BYTES_MAX} bytes");
        return Err(Fault::new(StatusCode::URI_TOO_LONG, "GeneralError", &[], text));
    }
    let route =
        route.ok_or_else(|| Fault::missing(path, "nothing has this path; the links begin at /redfish/v1"))?;
    if !route.methods().split(", ").any(|method| method == head.method) {
        let text = format!("this resource allows only {}", route.methods());
        return Err(Fault::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "OperationNotAllowed",
            &[],
            text,
        ));
    }
    if head
        .headers
        .get(ODATA_VERSION)
        .is_some_and(|version| version != "4.0")
    {
        let (status, text) = (
            StatusCode::PRECONDITION_FAILED,
            "OData-Version must be 4.0 or absent",
        );
        return Err(Fault::new(status, "HeaderInvalid", &["OData-Version"], text));
    }
    // Redfish requires rejecting unsupported `$` query parameters and ignoring all other unknown parameters.
    if query
        .split('&')
        .any(|parameter| parameter.starts_with('$') || parameter.starts_with("%24"))
    {
        let text = "query parameters such as $expand are not supported; omit them";
        return Err(Fault::new(
            StatusCode::NOT_IMPLEMENTED,
            "QueryNotSupported",
            &[],
            text,
        ));
    }
    Ok(route)
}
