//! Scans pools and adopts volumes from them. A host with the pool inspects the data, which is compared with the state.

use std::collections::BTreeSet;
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptVolume, AdoptVolumeRequest, DataName, ListPoolRequest, PoolScan, PoolVolume, PrepareAdoptionRequest,
    ScanPoolRequest, Volume,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, adoption_target, check_adoption, check_data_free, has_pool, pool_entries, quoted};
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

use crate::api::calls::channels::Agent;
use crate::api::calls::on_leader::Call;
use crate::api::guests::console::{VmLocation, agent, agent_answer};

/// How long the hosts may take for one request of a user.
pub(crate) const HOSTS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a pool listing, in bytes. Enough for the maximum number of volumes in a cluster.
const LISTING_BYTES_MAX: usize = 32 << 20;

/// Asks the hosts that have the pool until one answers. Returns its name and its answer.
pub(super) async fn ask_pool<T, Fut>(
    call: &Call,
    pool: &str,
    deadline: Instant,
    ask: impl Fn(Agent) -> Fut,
) -> Result<(String, T), ApiError>
where
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    let locations: Vec<VmLocation> = call.api.consensus.read(|state| {
        let up = state.hosts().filter(|host| host.is_reachable());
        up.filter(|host| has_pool(host, pool))
            .map(VmLocation::of_host)
            .collect()
    });
    let message = format!(
        "no host that is up has a pool {}; see `ctl pool list`",
        quoted(pool)
    );
    let mut refusal = ApiError::new(Code::PoolNotFound, message).field("pool");
    for location in locations {
        let answer = timeout_at(deadline, ask(agent(call, &location)?)).await;
        match agent_answer(&location, answer.map(|answer| answer.map(Response::into_inner))) {
            Err(fault) if fault.code == Code::HostUnreachable && Instant::now() < deadline => refusal = fault,
            answer => return answer.map(|answer| (location.host, answer)),
        }
    }
    Err(refusal)
}

pub(crate) async fn scan(call: Call, request: ScanPoolRequest) -> Result<PoolScan, ApiError> {
    call.linearize().await?;
    let (pool, before) = (request.pool.as_str(), call.api.consensus.read(State::clone));
    let list = |agent: Agent| {
        let request = ListPoolRequest {
            pool: pool.to_owned(),
        };
        let mut agent = agent.max_decoding_message_size(LISTING_BYTES_MAX);
        async move { agent.list_pool(request).await }
    };
    let (host, listing) = ask_pool(&call, pool, Instant::now() + HOSTS_TIMEOUT, list).await?;
    // Ignore volumes that changed during the listing.
    let earlier = pool_entries(&before, pool, &listing).into_iter();
    let earlier: BTreeSet<String> = earlier.map(|entry| entry.data).collect();
    let mut entries = pool_entries(&call.api.consensus.read(State::clone), pool, &listing);
    entries.retain(|entry| earlier.contains(&entry.data));
    Ok(PoolScan {
        host,
        entries,
        loose_files: listing.loose_files,
    })
}

/// Adopts a volume. Data is renamed only after all checks; if the command is then lost, a scan finds the new name.
pub(crate) async fn adopt(call: Call, mut asked: AdoptVolumeRequest) -> Result<Volume, ApiError> {
    let request_id = std::mem::take(&mut asked.request_id);
    let command = |name: &str, found: Option<PoolVolume>| AdoptVolume {
        asked: Some(asked.clone()),
        name: name.to_owned(),
        found,
    };
    call.linearize().await?;
    if let Some(answer) = call.first_answer::<Volume>(&request_id, Kind::AdoptVolume(command("", None))) {
        return answer;
    }
    let (consensus, deadline) = (&call.api.consensus, Instant::now() + HOSTS_TIMEOUT);
    let data = consensus.read(|state| check_data_free(state, &asked))?;
    let mut request = PrepareAdoptionRequest {
        pool: asked.pool.clone(),
        data: Some(data.clone()),
        rename_to: None,
    };
    let mut found = prepare(&call, &request, deadline).await?;
    let (name, new_stored_name) = consensus.read(|state| adoption_target(state, &asked, &data, &found));
    if let Some(stored_name) = new_stored_name {
        let content_id = if data.rbd_image.is_empty() {
            data.content_id
        } else {
            consensus.read(|state| state.new_content_id(consensus.now_ms(state)))
        };
        request.rename_to = Some(DataName::of_content(&stored_name, content_id));
        found.name = stored_name;
        if let Some(file) = found.files.first_mut() {
            file.content_id = content_id;
        }
        let planned = command(&name, Some(found));
        call.linearize().await?;
        consensus.read(|state| {
            check_data_free(state, &asked).and_then(|_| check_adoption(state, &planned).map(drop))
        })?;
        found = prepare(&call, &request, deadline).await?;
    }
    let adopt = Kind::AdoptVolume(command(&name, Some(found)));
    call.change(&request_id, adopt).await
}

async fn prepare(
    call: &Call,
    request: &PrepareAdoptionRequest,
    deadline: Instant,
) -> Result<PoolVolume, ApiError> {
    let ask = |mut agent: Agent| {
        let request = request.clone();
        async move { agent.prepare_adoption(request).await }
    };
    Ok(ask_pool(call, &request.pool, deadline, ask).await?.1)
}
