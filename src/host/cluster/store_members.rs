//! The store's group, as a master that comes or goes changes it.

use std::{fs, net::IpAddr, path::Path, time::Duration};

use raft::etcd::pb::{self, cluster_client::ClusterClient, maintenance_client::MaintenanceClient};
use tonic::{
    Request, Streaming,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::{
    Error, Result,
    config::components::{Master, host_of, url},
};

/// How long a member may take to answer.
const ANSWER: Duration = Duration::from_secs(10);

/// The group, through one of its members.
pub(crate) struct Group {
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
}

impl Group {
    /// Reaches the first of these masters whose member answers for a majority, with a master's certificates.
    pub(crate) async fn reach(pki: &Path, masters: &[IpAddr]) -> Result<Self> {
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

    /// Connects to the member of a master, whether it has a majority or not.
    pub(crate) async fn connect(pki: &Path, master: IpAddr) -> Result<Self> {
        let read = |file: &str| fs::read(pki.join(file)).map_err(Error::file("read", pki.join(file)));
        let (cert, key) = (read("etcd/healthcheck-client.crt")?, read("etcd/healthcheck-client.key")?);
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("etcd/ca.crt")?))
            .identity(Identity::from_pem(cert, key));
        let url = url(master, 2379);
        let failed = || format!("reach the store's member at {url}");
        let endpoint = Endpoint::from_shared(url.clone()).map_err(Error::api(failed()))?;
        let endpoint = endpoint.connect_timeout(ANSWER).tls_config(tls).map_err(Error::api(failed()))?;
        let channel = endpoint.connect().await.map_err(Error::api(failed()))?;
        Ok(Self {
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel),
        })
    }

    /// What the member itself says of the group.
    pub(crate) async fn status(&mut self) -> Result<pb::StatusResponse> {
        let answer = self.maintenance.status(timed(pb::StatusRequest {})).await;
        Ok(answer.map_err(Error::api("ask a member of the store how it is"))?.into_inner())
    }

    /// etcd's alarms.
    pub(crate) async fn alarms(&mut self) -> Result<Vec<pb::AlarmMember>> {
        let answer = self.maintenance.alarm(timed(pb::AlarmRequest::default())).await;
        Ok(answer.map_err(Error::api("ask the store for its alarms"))?.into_inner().alarms)
    }

    /// All keys as of now, as `etcdctl snapshot save` gets them.
    pub(crate) async fn snapshot(&mut self) -> Result<Streaming<pb::SnapshotResponse>> {
        let answer = self.maintenance.snapshot(Request::new(pb::SnapshotRequest {})).await;
        Ok(answer.map_err(Error::api("save the store's keys"))?.into_inner())
    }

    pub(crate) async fn members(&mut self) -> Result<Vec<pb::Member>> {
        let answer = self.cluster.member_list(timed(pb::MemberListRequest { linearizable: true })).await;
        Ok(answer.map_err(Error::api("ask the store for its members"))?.into_inner().members)
    }

    /// The masters whose members have started, by name.
    pub(crate) async fn masters(&mut self) -> Result<Vec<Master>> {
        let mut members = self.members().await?;
        members.retain(|member| !member.name.is_empty());
        Ok(named(&members))
    }

    /// Adds a member that learns first, and votes when it has caught up. One that is there already is left alone.
    pub(crate) async fn add(&mut self, address: IpAddr) -> Result<Vec<pb::Member>> {
        let members = self.members().await?;
        if find(&members, address).is_some() {
            return Ok(members);
        }
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url(address, 2380)], is_learner: false };
        let answer = self.cluster.member_add(timed(request)).await;
        Ok(answer.map_err(Error::api("add this master to the store's members"))?.into_inner().members)
    }

    /// Gives the member of this name another address.
    pub(crate) async fn update(&mut self, name: &str, address: IpAddr) -> Result<()> {
        let member =
            self.members().await?.into_iter().find(|member| member.name == name).ok_or_else(|| {
                Error::Refused(format!(
                    "the store has no member {name}: run trireme reset --force, and join again"
                ))
            })?;
        let request = pb::MemberUpdateRequest { id: member.id, peer_ur_ls: vec![url(address, 2380)] };
        if request.peer_ur_ls != member.peer_ur_ls {
            let answer = self.cluster.member_update(timed(request)).await;
            answer.map_err(Error::api("change the address of this master's member"))?;
        }
        Ok(())
    }

    /// Removes a member, unless it is the last one: then the answer is `false`.
    pub(crate) async fn remove(&mut self, address: IpAddr) -> Result<bool> {
        let members = self.members().await?;
        let Some(member) = find(&members, address) else { return Ok(true) };
        if members.len() == 1 {
            return Ok(false);
        }
        let answer = self.cluster.member_remove(timed(pb::MemberRemoveRequest { id: member.id })).await;
        answer.map(|_| true).map_err(Error::api("remove this master from the store's members"))
    }
}

/// The masters of members, by name. A member that has never started has its address as its name.
pub(crate) fn named(members: &[pb::Member]) -> Vec<Master> {
    let master = |member: &pb::Member| {
        let address = address(member)?;
        let name = if member.name.is_empty() { address.to_string() } else { member.name.clone() };
        Some(Master { name, address })
    };
    let mut masters: Vec<Master> = members.iter().filter_map(master).collect();
    masters.sort_by(|one, other| one.name.cmp(&other.name));
    masters
}

/// A request that is answered in time or fails.
fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ANSWER);
    request
}

/// Whether the member at an address counts for the majority; if not, why.
pub(crate) async fn votes(group: &mut Group, address: IpAddr) -> std::result::Result<(), String> {
    let members = group.members().await.map_err(|error| error.to_string())?;
    match find(&members, address) {
        Some(member) if !member.is_learner && !member.name.is_empty() => Ok(()),
        _ => Err("its member learns what the others have".into()),
    }
}

/// The member at an address.
pub(crate) fn find(members: &[pb::Member], address: IpAddr) -> Option<&pb::Member> {
    members.iter().find(|member| member.peer_ur_ls.contains(&url(address, 2380)))
}

/// Where a member is.
pub(crate) fn address(member: &pb::Member) -> Option<IpAddr> {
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
        let masters = named(&[member("m1", "https://10.0.0.1:2380"), member("", "https://10.0.0.2:2380")]);
        assert_eq!(masters.iter().map(|master| &master.name).collect::<Vec<_>>(), ["10.0.0.2", "m1"]);
    }
}
