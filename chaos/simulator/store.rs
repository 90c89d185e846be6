//! The administrator's client of the simulated store, in place of `etcdctl`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use etcd::pb::cluster_client::ClusterClient;
use etcd::pb::kv_client::KvClient;
use etcd::pb::maintenance_client::MaintenanceClient;
use etcd::pb::{self};
use futures::future::{join_all, try_join_all};
use platform::net::Connector;
use sandbox::{Host, Role};
use simulation::conditions::Conditions;
use tokio::time::timeout;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Response, Status};

use crate::workloads::goals::GoalResult;
use crate::{Error, Result};

/// The timeout of a call in a fast cluster.
const TIMEOUT: Duration = Duration::from_millis(500);

type Answer<T> = std::result::Result<T, String>;

pub(super) struct Store {
    /// The members' addresses, by the names of their masters.
    endpoints: BTreeMap<String, Endpoint>,
    channels: RefCell<BTreeMap<String, Channel>>,
    timeout: Duration,
}

impl Store {
    pub(super) fn new(hosts: &[Host], conditions: Conditions) -> Result<Self> {
        let endpoint = |master: &Host| {
            let read = |file| fs::read(master.path(file)).map_err(Error::file("read", master.path(file)));
            let identity = Identity::from_pem(read("pki/etcd/peer.crt")?, read("pki/etcd/peer.key")?);
            let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("pki/etcd/ca.crt")?));
            let endpoint = Endpoint::from_shared(format!("https://{}:2379", master.address));
            let endpoint = endpoint.and_then(|endpoint| endpoint.tls_config(tls.identity(identity)));
            Ok((master.name.clone(), endpoint.map_err(Error::api("reach the store"))?))
        };
        let masters = hosts.iter().filter(|host| host.role == Role::Master);
        Ok(Self {
            endpoints: masters.map(endpoint).collect::<Result<_>>()?,
            channels: RefCell::default(),
            timeout: TIMEOUT + 4 * (conditions.round_trip + conditions.sync),
        })
    }

    /// Calls the member on a master. After a failure, the next call uses a new connection.
    async fn call<T>(
        &self,
        master: &str,
        call: impl AsyncFnOnce(Channel) -> std::result::Result<Response<T>, Status>,
    ) -> Answer<T> {
        let connect = || self.endpoints[master].connect_with_connector_lazy(Connector::default());
        let channel = self.channels.borrow_mut().entry(master.into()).or_insert_with(connect).clone();
        let answer = timeout(self.timeout, call(channel))
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        answer.map(Response::into_inner).map_err(|status| {
            self.channels.borrow_mut().remove(master);
            format!("the member on {master}: {}", status.message())
        })
    }

    /// The metrics of the member on a master.
    #[cfg(test)]
    pub(super) async fn metrics(&self, master: &str) -> String {
        use http_body_util::BodyExt;
        use tonic::client::GrpcService;
        let mut channel = self.endpoints[master].connect_with_connector_lazy(Connector::default());
        std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let answer =
            channel.call(http::Request::get("/metrics").body(tonic::body::Body::empty()).unwrap()).await;
        String::from_utf8(answer.unwrap().collect().await.unwrap().to_bytes().into()).unwrap()
    }

    fn masters(&self) -> impl Iterator<Item = &str> {
        self.endpoints.keys().map(String::as_str)
    }

    /// The master whose member leads in the highest term.
    pub(super) async fn leader(&self) -> Option<String> {
        let term = async |master: &str| {
            let status = async |channel| MaintenanceClient::new(channel).status(pb::StatusRequest {}).await;
            let status = self.call(master, status).await.ok()?;
            (status.header?.member_id == status.leader).then(|| (status.raft_term, master.to_owned()))
        };
        join_all(self.masters().map(term)).await.into_iter().flatten().max().map(|(_, master)| master)
    }

    /// The newest revision, by a linearizable read.
    async fn revision(&self, master: &str) -> Answer<i64> {
        let request = pb::RangeRequest { key: "/".into(), ..Default::default() };
        let answer = self.call(master, async |channel| KvClient::new(channel).range(request).await).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    async fn members(&self, master: &str) -> Answer<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        Ok(self
            .call(master, async |channel| ClusterClient::new(channel).member_list(request).await)
            .await?
            .members)
    }

    pub(super) async fn health(&self) -> GoalResult {
        for master in self.masters() {
            let voters = self.members(master).await?.iter().filter(|member| !member.is_learner).count();
            if voters != self.endpoints.len() {
                return Err(format!(
                    "the store has {voters} voting members for {} masters",
                    self.endpoints.len()
                ));
            }
        }
        Ok(())
    }

    pub(super) async fn hashes_agree(&self) -> GoalResult {
        let revisions = try_join_all(self.masters().map(|master| self.revision(master))).await?;
        let request = pb::HashKvRequest { revision: revisions.into_iter().min().unwrap_or_default() };
        let hash = |master| {
            self.call(master, async |channel| MaintenanceClient::new(channel).hash_kv(request).await)
        };
        let hashes: BTreeSet<u32> =
            try_join_all(self.masters().map(hash)).await?.iter().map(|it| it.hash).collect();
        if hashes.len() == 1 {
            Ok(())
        } else {
            Err(format!("the hashes at revision {} differ", request.revision))
        }
    }

    /// Compacts the store up to its newest revision.
    pub(super) async fn compact(&self, master: &str) -> Answer<()> {
        let request = pb::CompactionRequest { revision: self.revision(master).await?, physical: false };
        self.call(master, async |channel| KvClient::new(channel).compact(request).await).await.map(drop)
    }

    pub(super) async fn snapshot(&self, master: &str) -> Answer<Vec<u8>> {
        let download = async |channel| {
            let mut chunks =
                MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await?.into_inner();
            let mut bytes = Vec::new();
            while let Some(chunk) = chunks.message().await? {
                bytes.extend(chunk.blob);
            }
            Ok(Response::new(bytes))
        };
        self.call(master, download).await
    }

    /// The ID of the member of `host`, according to the member on `master`.
    pub(super) async fn member_id(&self, master: &str, host: &Host) -> Answer<Option<u64>> {
        let members = self.members(master).await?;
        Ok(members.iter().find(|member| member.peer_ur_ls.contains(&host.peer_url())).map(|member| member.id))
    }

    #[cfg(test)]
    pub(super) async fn move_leader(&self, leader: &str, to: &Host) -> Answer<()> {
        let request =
            pb::MoveLeaderRequest { target_id: self.member_id(leader, to).await?.unwrap_or_default() };
        self.call(leader, async |channel| MaintenanceClient::new(channel).move_leader(request).await)
            .await
            .map(drop)
    }

    pub(super) async fn remove_member(&self, master: &str, id: u64) -> Answer<()> {
        let request = pb::MemberRemoveRequest { id };
        self.call(master, async |channel| ClusterClient::new(channel).member_remove(request).await)
            .await
            .map(drop)
    }

    pub(super) async fn add_member(&self, master: &str, host: &Host) -> Answer<()> {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![host.peer_url()], is_learner: false };
        self.call(master, async |channel| ClusterClient::new(channel).member_add(request).await)
            .await
            .map(drop)
    }
}
