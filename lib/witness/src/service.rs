//! The service `Witness`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use drover_pki::{Credentials, Identity, IdentityKind};
use drover_proto::v1::witness_server::{Witness, WitnessServer};
use drover_proto::v1::{
    HearRequest, HearResponse, ProbeWitnessRequest, ProbeWitnessResponse, QuerySilenceRequest,
    QuerySilenceResponse,
};
use drover_proto::{ApiError, Code};
use tonic::{Request, Response, Status};

use crate::links::WitnessLinks;
use crate::table::{Table, whole_ms};

/// Largest request, in bytes. The longest names of all hosts fit twice.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Time limit of a relayed query. Its witness is on this machine.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

/// A witness. It uses the monotonic clock, which can only understate a silence if the machine sleeps.
pub struct WitnessService {
    credentials: Arc<Credentials>,
    /// The connection for relayed queries.
    relay: WitnessLinks,
    started: Instant,
    table: Mutex<Table>,
}

impl WitnessService {
    /// A witness that has just heard every host. It refuses the callers that the revocations of `credentials` cover.
    ///
    /// Create it only after the process has bound the witness's address, because until then an earlier process may answer.
    pub fn server(credentials: Arc<Credentials>) -> WitnessServer<Self> {
        let started = Instant::now();
        let service = Self {
            relay: WitnessLinks::new(credentials.clone()),
            credentials,
            started,
            table: Mutex::new(Table::new(started)),
        };
        WitnessServer::new(service).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn caller<T>(&self, request: &Request<T>, allowed: &[IdentityKind]) -> Result<Arc<Identity>, ApiError> {
        let caller = self.credentials.unrevoked_caller(request)?.identity;
        if allowed.contains(&caller.kind) {
            return Ok(caller);
        }
        let message = format!("a {} may not make this call to a witness", caller.kind);
        Err(ApiError::new(Code::Denied, message))
    }
}

#[tonic::async_trait]
impl Witness for WitnessService {
    async fn hear(&self, request: Request<HearRequest>) -> Result<Response<HearResponse>, Status> {
        let host = &self.caller(&request, &[IdentityKind::Host])?.name;
        // The clock is read under the lock, so that calls and queries take effect in the order of their times.
        if self.table().hear(host, request.into_inner().runs, Instant::now()) {
            return Ok(Response::new(HearResponse {}));
        }
        Err(ApiError::new(Code::Denied, format!("{host} is being fenced")).into())
    }

    async fn probe(
        &self,
        request: Request<ProbeWitnessRequest>,
    ) -> Result<Response<ProbeWitnessResponse>, Status> {
        self.caller(&request, &[IdentityKind::Host, IdentityKind::Controller])?;
        Ok(Response::new(ProbeWitnessResponse {}))
    }

    async fn query_silence(
        &self,
        request: Request<QuerySilenceRequest>,
    ) -> Result<Response<QuerySilenceResponse>, Status> {
        self.caller(&request, &[IdentityKind::Controller])?;
        let mut query = request.into_inner();
        if let Some(witness) = query.relay_to.take() {
            self.relay.keep_only([&witness]);
            let answer = self.relay.ask(&witness, &query, RELAY_TIMEOUT).await?;
            return Ok(Response::new(QuerySilenceResponse {
                relayed: true,
                ..answer
            }));
        }
        let mut table = self.table();
        let now = Instant::now();
        table.fence(&query.fenced, Duration::from_millis(query.fence_ms), now);
        let silences = query.hosts.iter().map(|host| table.silence(host, now));
        Ok(Response::new(QuerySilenceResponse {
            silence_ms: silences.map(whole_ms).collect(),
            running_ms: whole_ms(now.saturating_duration_since(self.started)),
            runs: (!query.runs_of.is_empty()).then(|| table.run_silences(&query.runs_of, now)),
            relayed: false,
        }))
    }
}
