//! Calls to witnesses. Each goes out over all of a witness's links, and has a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use drover_pki::{Credentials, Link, controller_dns, dial_watched, host_dns};
use drover_proto::v1::witness_client::WitnessClient;
use drover_proto::v1::{
    HearRequest, KeeperRuns, ProbeWitnessRequest, QuerySilenceRequest, QuerySilenceResponse, WitnessRef,
};
use drover_proto::{ApiError, Code};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Response, Status};

use crate::ADDRS_MAX;

/// A connection fails if the peer's machine acknowledges nothing for this long. Otherwise TCP's growing pauses would
/// keep it silent for longer than a lease after a link has returned.
const LINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Largest response, in bytes. The longest lists of runs fit.
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Time limit of a probe, which may include a TLS handshake: a quarter of the lease, from 2 to 5 s. Long leases are for slow
/// machines, where a failed survey would only cause more handshakes.
pub fn probe_timeout(lease: Duration) -> Duration {
    (lease / 4).clamp(Duration::from_secs(2), Duration::from_secs(5))
}

type Client = WitnessClient<Link>;

/// A witness's answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silences {
    /// For each host of the query, the time since the witness last heard it.
    pub hosts: Vec<Duration>,
    /// The time since the witness started. It has never heard a host whose silence is this long.
    pub running: Duration,
}

impl From<&QuerySilenceResponse> for Silences {
    fn from(answer: &QuerySilenceResponse) -> Self {
        Self {
            hosts: answer
                .silence_ms
                .iter()
                .copied()
                .map(Duration::from_millis)
                .collect(),
            running: Duration::from_millis(answer.running_ms),
        }
    }
}

/// The connections to witnesses. They are opened by the first call, and stay open until [`WitnessLinks::keep_only`].
pub struct WitnessLinks {
    credentials: Arc<Credentials>,
    /// By the DNS name that the witness must prove, and its address.
    clients: Mutex<BTreeMap<(String, String), Client>>,
}

impl WitnessLinks {
    /// No connections yet.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            clients: Mutex::default(),
        }
    }

    /// Closes the connections to all other witnesses.
    pub fn keep_only<'a>(&self, witnesses: impl IntoIterator<Item = &'a WitnessRef>) {
        let wanted: BTreeSet<_> = witnesses.into_iter().flat_map(keys).collect();
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|key, _| wanted.contains(key));
    }

    /// Succeeds if the witness has recorded a call of this host that was sent after this function was entered.
    pub async fn hear(&self, witness: &WitnessRef, within: Duration) -> Result<(), ApiError> {
        let call = |mut client: Client| async move { client.hear(HearRequest::default()).await };
        self.first_answer(witness, within, call).await.map(drop)
    }

    /// Like [`Self::hear`], for a keeper that extends only `runs.extended`.
    pub async fn hear_runs(
        &self,
        witness: &WitnessRef,
        runs: &KeeperRuns,
        within: Duration,
    ) -> Result<(), ApiError> {
        let call = |mut client: Client| {
            let runs = Some(runs.clone());
            async move { client.hear(HearRequest { runs }).await }
        };
        self.first_answer(witness, within, call).await.map(drop)
    }

    /// Asks the witness for the silence of the query's hosts.
    pub async fn query(
        &self,
        witness: &WitnessRef,
        query: &QuerySilenceRequest,
        within: Duration,
    ) -> Result<Silences, ApiError> {
        Ok(Silences::from(&self.ask(witness, query, within).await?))
    }

    /// Like [`Self::query`], but returns the whole answer.
    pub async fn ask(
        &self,
        witness: &WitnessRef,
        query: &QuerySilenceRequest,
        within: Duration,
    ) -> Result<QuerySilenceResponse, ApiError> {
        let call = |mut client: Client| {
            let query = query.clone();
            async move { client.query_silence(query).await }
        };
        let answer = self.first_answer(witness, within, call).await?;
        let (asked, answered) = (query.hosts.len(), answer.silence_ms.len());
        if asked != answered {
            let message = format!(
                "witness {} answered for {answered} of {asked} hosts",
                witness.name
            );
            return Err(ApiError::new(Code::Internal, message));
        }
        // An older controller answers for itself, and has not heard the calls to the other witness.
        if answer.relayed != query.relay_to.is_some() {
            return Err(missing(format!("{} is too old to relay a query", witness.name)));
        }
        Ok(answer)
    }

    /// The addresses at which the witness does not answer.
    pub async fn unreached_addrs(&self, witness: &WitnessRef, within: Duration) -> Vec<String> {
        let call = |mut client: Client| async move { client.probe(ProbeWitnessRequest {}).await };
        let mut probes = Vec::new();
        for key in keys(witness) {
            probes.push(async move { self.call(&key, within, call).await.err().map(|_| key.1) });
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn first_answer<T, F>(
        &self,
        witness: &WitnessRef,
        within: Duration,
        call: impl Fn(Client) -> F + Copy,
    ) -> Result<T, ApiError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut calls = FuturesUnordered::new();
        for key in keys(witness) {
            calls.push(async move { self.call(&key, within, call).await });
        }
        let mut outcome = Err(missing(format!("witness {} has no address", witness.name)));
        while let Some(next) = calls.next().await {
            outcome = next;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    async fn call<T, F>(
        &self,
        key: &(String, String),
        within: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, ApiError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let client = self.client(key)?;
        match timeout(within, call(client)).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(ApiError::from(&status)),
            Err(_) => Err(missing(format!("{} did not answer within {within:?}", key.1))),
        }
    }

    fn client(&self, key: &(String, String)) -> Result<Client, ApiError> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(key) {
            return Ok(client.clone());
        }
        let (dns_name, addr) = key;
        let invalid = || missing(format!("{addr:?} is not the address of a witness"));
        let addr: SocketAddr = addr.parse().map_err(|_| invalid())?;
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|_| invalid())?;
        let dial = move || dial_watched(addr.to_string(), LINK_TIMEOUT);
        let link = self.credentials.link(&endpoint, dns_name, dial)?;
        let client = WitnessClient::new(link).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(clients.entry(key.clone()).or_insert(client).clone())
    }
}

fn missing(message: String) -> ApiError {
    ApiError::new(Code::WitnessesMissing, message)
}

fn keys(witness: &WitnessRef) -> Vec<(String, String)> {
    let dns_name = match witness.is_controller {
        true => controller_dns(Some(&witness.name)),
        false => host_dns(&witness.name),
    };
    let addrs = witness.addrs.iter().take(ADDRS_MAX);
    addrs.map(|addr| (dns_name.clone(), addr.clone())).collect()
}
