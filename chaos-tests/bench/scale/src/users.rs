//! An administrator's calls to the leader. They have no time limit of their own: each phase has a deadline.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use drover_pki::{Credentials, controller_dns, dial};
use drover_proto::ApiError;
use drover_proto::codes::CODE_KEY;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{Cluster, GetClusterRequest, UpdateVmRequest};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::controllers::NAMES;
use crate::specs;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub type Client = ControllerClient<Channel>;

pub struct Users {
    channels: Vec<Channel>,
    leader: Cell<usize>,
    requests: Cell<u64>,
    /// Number of attempts that were repeated.
    pub retries: Cell<u64>,
}

impl Users {
    pub fn new(addrs: &[SocketAddr], credentials: &Arc<Credentials>) -> Result<Self> {
        let mut channels = Vec::new();
        for &addr in addrs {
            let endpoint = Endpoint::from_shared(format!("http://{addr}"))?;
            channels
                .push(credentials.channel(&endpoint, &controller_dns(None), move || dial(addr.to_string()))?);
        }
        Ok(Self {
            channels,
            leader: Cell::new(0),
            requests: Cell::new(0),
            retries: Cell::new(0),
        })
    }

    /// The index of the last known leader.
    pub fn leader(&self) -> usize {
        self.leader.get()
    }

    pub fn channel(&self) -> Channel {
        self.channels[self.leader()].clone()
    }

    pub fn request_id(&self) -> String {
        format!("scale-{}", self.requests.replace(self.requests.get() + 1))
    }

    /// Makes a call, and repeats it unchanged while the cluster is unreachable, without a leader or overloaded.
    pub async fn call<R: Clone, T>(
        &self,
        request: R,
        call: impl AsyncFn(&mut Client, R) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        loop {
            let mut client = Client::new(self.channel()).max_decoding_message_size(usize::MAX);
            let status = match call(&mut client, request.clone()).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => status,
            };
            match status
                .metadata()
                .get(CODE_KEY)
                .and_then(|code| code.to_str().ok())
            {
                Some("overloaded") => {}
                Some("no_leader") | None => drop(self.cluster().await),
                Some(_) => return Err(ApiError::from(&status).into()),
            }
            self.retries.set(self.retries.get() + 1);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits for a leader, sends later calls there, and returns its view of the cluster.
    pub async fn cluster(&self) -> Cluster {
        let mut at = self.leader();
        loop {
            let mut client = Client::new(self.channels[at].clone());
            if let Ok(answer) = client.get_cluster(GetClusterRequest::default()).await
                && let Some(leader) = NAMES.iter().position(|name| *name == answer.get_ref().leader)
            {
                self.leader.set(leader);
                return answer.into_inner();
            }
            at = (at + 1) % self.channels.len();
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Gives a label of a VM a new value.
    pub async fn change_label(&self, vm: usize) -> Result<()> {
        let request_id = self.request_id();
        let request = UpdateVmRequest {
            vm: specs::vm_name(vm),
            set_labels: vec![format!("change={request_id}")],
            request_id,
            ..UpdateVmRequest::default()
        };
        self.call(request, Client::update_vm).await.map(drop)
    }
}
