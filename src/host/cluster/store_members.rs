//! A client for the store's membership and maintenance APIs.

use std::{fs, net::IpAddr, path::Path, time::Duration};

use etcd::pb::{self, cluster_client::ClusterClient, maintenance_client::MaintenanceClient};
use host_base::{Error, Result};
use host_config::components::{Master, host_of, url};
use http_body_util::BodyExt;
use tonic::{
    Request, Streaming,
    body::Body,
    client::GrpcService,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

/// Timeout for connecting to a member, and for each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The TLS settings of a client of the store or of etcd, from PEM files.
pub fn client_tls(ca: &Path, certificate: &Path, key: &Path) -> Result<ClientTlsConfig> {
    let read = |file: &Path| fs::read(file).map_err(Error::file("read", file));
    let identity = Identity::from_pem(read(certificate)?, read(key)?);
    Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?)).identity(identity))
}

/// The TLS settings with which a master reaches the store.
pub fn master_tls(pki: &Path) -> Result<ClientTlsConfig> {
    let file = |name: &str| pki.join("etcd").join(name);
    client_tls(&file("ca.crt"), &file("healthcheck-client.crt"), &file("healthcheck-client.key"))
}

/// A connection to one member of the store.
pub struct StoreClient {
    channel: Channel,
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
}

impl StoreClient {
    /// Connects to the store member on the first of `masters` that has a quorum, using the master
    /// certificates in `pki`.
    pub async fn connect_any(pki: &Path, masters: &[IpAddr]) -> Result<Self> {
        let mut last = Error::Refused("the cluster names no master".into());
        for address in masters {
            let answered = async {
                let mut group = Self::connect(pki, *address).await?;
                group.members().await?;
                Ok(group)
            };
            match answered.await {
                Ok(group) => return Ok(group),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Connects to the store member on `master`, whether or not it has a quorum.
    pub async fn connect(pki: &Path, master: IpAddr) -> Result<Self> {
        let tls = master_tls(pki)?;
        let url = url(master, 2379);
        let failed = || format!("reach the store's member at {url}");
        let endpoint = Endpoint::from_shared(url.clone()).map_err(Error::api(failed()))?;
        let endpoint =
            endpoint.connect_timeout(REQUEST_TIMEOUT).tls_config(tls).map_err(Error::api(failed()))?;
        let channel = endpoint.connect().await.map_err(Error::api(failed()))?;
        Ok(Self {
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            channel,
        })
    }

    /// The member's own status.
    pub async fn status(&mut self) -> Result<pb::StatusResponse> {
        let answer = self.maintenance.status(with_timeout(pb::StatusRequest {})).await;
        Ok(answer.map_err(Error::api("query the status of a store member"))?.into_inner())
    }

    /// The member's metrics, in Prometheus' text format.
    pub async fn metrics(&mut self) -> Result<String> {
        let what = "read the metrics of a store member";
        let request = http::Request::get("/metrics").body(Body::empty()).map_err(Error::api(what))?;
        std::future::poll_fn(|context| self.channel.poll_ready(context)).await.map_err(Error::api(what))?;
        let answer = self.channel.call(request).await.map_err(Error::api(what))?;
        let body = answer.into_body().collect().await.map_err(Error::api(what))?;
        Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
    }

    /// etcd's alarms.
    pub async fn alarms(&mut self) -> Result<Vec<pb::AlarmMember>> {
        let answer = self.maintenance.alarm(with_timeout(pb::AlarmRequest::default())).await;
        Ok(answer.map_err(Error::api("list the store's alarms"))?.into_inner().alarms)
    }

    /// Disarms the CORRUPT alarms.
    pub async fn disarm_corruption(&mut self) -> Result<()> {
        for raised in self.alarms().await?.iter().filter(|one| one.alarm() == pb::AlarmType::Corrupt) {
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            let request = pb::AlarmRequest { action, member_id: raised.member_id, alarm: raised.alarm };
            self.maintenance
                .alarm(with_timeout(request))
                .await
                .map_err(Error::api("disarm the store's alarm"))?;
        }
        Ok(())
    }

    /// Streams a snapshot of all keys, as `etcdctl snapshot save` does.
    pub async fn snapshot(&mut self) -> Result<Streaming<pb::SnapshotResponse>> {
        let answer = self.maintenance.snapshot(Request::new(pb::SnapshotRequest {})).await;
        Ok(answer.map_err(Error::api("take a snapshot of the store"))?.into_inner())
    }

    pub async fn members(&mut self) -> Result<Vec<pb::Member>> {
        let answer =
            self.cluster.member_list(with_timeout(pb::MemberListRequest { linearizable: true })).await;
        Ok(answer.map_err(Error::api("list the store's members"))?.into_inner().members)
    }

    /// The masters whose members have started, sorted by name.
    pub async fn masters(&mut self) -> Result<Vec<Master>> {
        let mut members = self.members().await?;
        members.retain(|member| !member.name.is_empty());
        Ok(to_masters(&members))
    }

    /// Adds a member, which starts as a learner and becomes a voter when it has caught up. Does nothing if it
    /// exists.
    pub async fn add(&mut self, address: IpAddr) -> Result<Vec<pb::Member>> {
        let members = self.members().await?;
        if find(&members, address).is_some() {
            return Ok(members);
        }
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url(address, 2380)], is_learner: false };
        let answer = self.cluster.member_add(with_timeout(request)).await;
        Ok(answer.map_err(Error::api("add this master to the store's members"))?.into_inner().members)
    }

    /// Updates the peer URL of the member with this name.
    pub async fn update(&mut self, name: &str, address: IpAddr) -> Result<()> {
        let member =
            self.members().await?.into_iter().find(|member| member.name == name).ok_or_else(|| {
                Error::Refused(format!(
                    "the store has no member {name}: run trireme reset --force, and join again"
                ))
            })?;
        let request = pb::MemberUpdateRequest { id: member.id, peer_ur_ls: vec![url(address, 2380)] };
        if request.peer_ur_ls != member.peer_ur_ls {
            let answer = self.cluster.member_update(with_timeout(request)).await;
            answer.map_err(Error::api("change the address of this master's member"))?;
        }
        Ok(())
    }

    /// Removes a member. Returns `false`, without removing it, if it is the last voter.
    pub async fn remove(&mut self, address: IpAddr) -> Result<bool> {
        let members = self.members().await?;
        let Some(member) = find(&members, address) else { return Ok(true) };
        if members.iter().all(|other| other.is_learner || other.id == member.id) {
            return Ok(false);
        }
        let answer =
            self.cluster.member_remove(with_timeout(pb::MemberRemoveRequest { id: member.id })).await;
        answer.map(|_| true).map_err(Error::api("remove the member from the store"))
    }
}

/// Converts members to masters, sorted by name. A member that has never started gets its address as its name.
pub fn to_masters(members: &[pb::Member]) -> Vec<Master> {
    let master = |member: &pb::Member| {
        let address = address(member)?;
        let name = if member.name.is_empty() { address.to_string() } else { member.name.clone() };
        Some(Master { name, address })
    };
    let mut masters: Vec<Master> = members.iter().filter_map(master).collect();
    masters.sort_by(|one, other| one.name.cmp(&other.name));
    masters
}

/// A request with a timeout.
fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

/// Succeeds if the member at `address` is a voter; the error is the reason why not.
pub async fn check_voter(group: &mut StoreClient, address: IpAddr) -> std::result::Result<(), String> {
    let members = group.members().await.map_err(|error| error.to_string())?;
    match find(&members, address) {
        Some(member) if !member.is_learner && !member.name.is_empty() => Ok(()),
        _ => Err("the store member is still catching up".into()),
    }
}

/// The member at an address.
pub fn find(members: &[pb::Member], address: IpAddr) -> Option<&pb::Member> {
    members.iter().find(|member| member.peer_ur_ls.contains(&url(address, 2380)))
}

/// The address in a member's peer URL.
pub fn address(member: &pb::Member) -> Option<IpAddr> {
    host_of(member.peer_ur_ls.first()?)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_has_never_started_can_be_named() {
        let member = |name: &str, url: &str| pb::Member {
            name: name.into(),
            peer_ur_ls: vec![url.into()],
            ..Default::default()
        };
        let masters =
            to_masters(&[member("m1", "https://10.0.0.1:2380"), member("", "https://10.0.0.2:2380")]);
        assert_eq!(masters.iter().map(|master| &master.name).collect::<Vec<_>>(), ["10.0.0.2", "m1"]);
    }
}
