//! The Redfish client against a local mock BMC.

use axum::extract::State;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use drover_proto::Code;
use tokio::net::TcpListener;
use tokio::time::{advance, pause, resume};

use super::*;

const SYSTEM: &str = "/redfish/v1/Systems/1";

#[derive(Default)]
struct Mock {
    /// While set, Basic authentication gets 401, and the creation of a session gets this status.
    refusal: Option<StatusCode>,
    reset_status: StatusCode,
    /// How far the clock advances before each response.
    latency: Duration,
    failed_logins: u32,
    requests: Vec<String>,
}

type Shared = Arc<Mutex<Mock>>;

async fn answer(
    State(mock): State<Shared>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    _: String,
) -> Response {
    let latency = mock.lock().latency;
    if !latency.is_zero() {
        pause();
        advance(latency).await;
        resume();
    }
    let mut mock = mock.lock();
    mock.requests.push(format!("{method} {uri}"));
    let is_login = uri.path().ends_with("/Sessions");
    match mock.refusal {
        Some(status) if is_login || headers.contains_key(AUTHORIZATION) => {
            mock.failed_logins += 1;
            let status = if is_login {
                status
            } else {
                StatusCode::UNAUTHORIZED
            };
            status.into_response()
        }
        _ if is_login => (StatusCode::CREATED, [("x-auth-token", "token")]).into_response(),
        _ if method == Method::POST => mock.reset_status.into_response(),
        _ => {
            let actions = json!({"#ComputerSystem.Reset": {"target": "/reset"}});
            Json(json!({"PowerState": "On", "Actions": actions})).into_response()
        }
    }
}

async fn start() -> (Redfish, Shared) {
    let (listener, mock) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Shared::default());
    let url = format!("http://{}{SYSTEM}", listener.local_addr().unwrap());
    let routes: Router = Router::new().fallback(answer).with_state(mock.clone());
    tokio::spawn(async { axum::serve(listener, routes).await });
    (Redfish::new(&url, "root", "calvin", "").unwrap(), mock)
}

#[tokio::test]
async fn refused_login_costs_two_failures_and_each_retry_one() {
    for status in [400, 401, 403, 404, 503] {
        let (first, mock) = start().await;
        let (bmcs, url) = (RedfishBmcs::default(), first.client.url.as_str());
        let open = || bmcs.open(url, &BmcLogin::default()).unwrap();
        mock.lock().refusal = Some(StatusCode::from_u16(status).unwrap());
        for failed_logins in 2..=4 {
            let result = open().power().await;
            assert!(matches!(result, Err(BmcError::LoginRejected(_))), "{result:?}");
            assert_eq!(mock.lock().failed_logins, failed_logins);
        }
        let bmc = open();
        bmc.power().await.unwrap_err();
        mock.lock().refusal = None;
        bmc.power().await.unwrap();
    }
}

#[tokio::test]
async fn response_after_20_s_is_accepted() {
    let (bmc, mock) = start().await;
    mock.lock().latency = Duration::from_secs(20);
    bmc.power().await.unwrap();
    bmc.reset(Reset::ForceOff).await.unwrap();
}

#[tokio::test]
async fn reset_after_a_reading_is_a_single_request() {
    for (status, is_unanswered) in [(401, false), (500, false), (504, true)] {
        let (bmc, mock) = start().await;
        mock.lock().reset_status = StatusCode::from_u16(status).unwrap();
        bmc.read().await.unwrap();
        let error = bmc.reset(Reset::ForceOff).await.unwrap_err();
        assert_eq!(matches!(error, BmcError::NoAnswer(_)), is_unanswered, "{error}");
        assert_eq!(
            mock.lock().requests,
            [format!("GET {SYSTEM}"), "POST /reset".to_owned()]
        );
    }
}

#[test]
fn invalid_bmc_settings_are_rejected_with_the_field_name() {
    let cases = [
        ("10.0.1.11", "", "url"),
        ("ftp://10.0.1.11", "", "url"),
        ("https://root:calvin@10.0.1.11", "x", "url"),
        ("https://10.0.1.11", " ", "certificate"),
        ("https://10.0.1.11", "no certificate", "certificate"),
        ("http://10.0.1.11", "x", "certificate"),
    ];
    for (url, certificate, field) in cases {
        let refused = Redfish::new(url, "root", "calvin", certificate).err().unwrap();
        assert_eq!(
            (refused.code, refused.field.as_str()),
            (Code::InvalidArgument, field),
            "{url}"
        );
        assert!(!refused.message.contains("calvin"), "{refused}");
    }
    let bmc = Redfish::new("http://10.0.1.11:8000/redfish/v1/Systems/2/", "", "", "").unwrap();
    assert_eq!(bmc.path.get().map(String::as_str), Some("/redfish/v1/Systems/2/"));
}
