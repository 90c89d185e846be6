//! The ConfigMap `kube-public/cluster-info`: the public information with which a joining host discovers the
//! cluster.
//!
//! In a cluster without an endpoint it lists all masters, including those that are down. Workers configure
//! their local load balancers from that list.

use std::net::{IpAddr, SocketAddr};

use admin::Kubeconfig;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;

use crate::{
    Error, Result,
    cluster::api::{anonymous, config, connect},
    config::{
        components::{API_PORT, Cluster, Host, Master, Role, is_master_address},
        settings::Settings,
    },
};

const NAME: &str = "cluster-info";
const NAMESPACE: &str = "kube-public";

/// The ConfigMap in kube-system with the plan of an unfinished `trireme change`.
pub(crate) const CHANGE: &str = "trireme-change";

/// Keys in addition to kubeadm's `kubeconfig`. A value is empty if it does not apply to the cluster.
const VIRTUAL_ADDRESS: &str = "virtualAddress";
const MASTERS: &str = "masters";
const NAMES: &str = "masterNames";
const MEMBERS: &str = "masterAddresses";
const SETTINGS: &str = "settings";

/// The contents of cluster-info.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ClusterInfo {
    pub(crate) endpoint: String,
    /// The cluster's CA bundle.
    pub(crate) authority: String,
    /// The masters' virtual IP, if the endpoint is one.
    pub(crate) virtual_address: Option<IpAddr>,
    /// The masters' addresses, if the cluster has no endpoint and each worker runs a local load balancer.
    pub(crate) masters: Vec<IpAddr>,
    /// The names of all masters, which workers must not use. They are already public in the masters'
    /// certificates.
    pub(crate) names: Vec<String>,
    /// The names and addresses of all masters, which are also public in their certificates. Empty in earlier
    /// releases.
    pub(crate) members: Vec<Master>,
    /// The cluster-wide settings. Clusters of earlier releases have none.
    pub(crate) settings: Option<Settings>,
}

impl ClusterInfo {
    /// Builds the information from a master's local state.
    pub(crate) fn new(endpoint: &str, authority: &str, cluster: &Cluster) -> Self {
        let masters = if is_master_address(endpoint, &cluster.masters) {
            cluster.servers().iter().map(|master| master.address).collect()
        } else {
            Vec::new()
        };
        let (endpoint, authority) = (endpoint.to_owned(), authority.to_owned());
        let names = cluster.masters.iter().map(|master| master.name.clone()).collect();
        let members = cluster.masters.clone();
        let settings = Some(cluster.settings.clone());
        Self {
            endpoint,
            authority,
            virtual_address: cluster.virtual_address,
            masters,
            names,
            members,
            settings,
        }
    }

    /// Reads cluster-info. The client must be anonymous, as with kubeadm, or an administrator.
    pub(crate) async fn get(client: &Client) -> Result<Self> {
        Self::of(&read(client).await?)
    }

    pub(crate) fn of(info: &ConfigMap) -> Result<Self> {
        Self::parse(info).ok_or_else(|| {
            Error::Refused(
                "the ConfigMap kube-public/cluster-info names no cluster, or has invalid settings: trireme init creates \
                 it".into(),
            )
        })
    }

    fn parse(info: &ConfigMap) -> Option<Self> {
        let data = info.data.as_ref()?;
        let (endpoint, authority) = Kubeconfig::parse_cluster(data.get("kubeconfig")?)?;
        let list = |key: &str| data.get(key).into_iter().flat_map(|text| text.split_terminator(','));
        // A master of an earlier release updates only the names, so addresses whose name is no longer listed
        // are stale.
        let member = |text: &str| {
            let (name, address) =
                text.split_once('=').filter(|(name, _)| list(NAMES).any(|one| one == *name))?;
            Some(Master { name: name.to_owned(), address: address.parse().ok()? })
        };
        Some(Self {
            endpoint,
            authority,
            virtual_address: data.get(VIRTUAL_ADDRESS).and_then(|text| text.parse().ok()),
            masters: list(MASTERS).filter_map(|text| text.parse().ok()).collect(),
            names: list(NAMES).map(str::to_owned).collect(),
            members: list(MEMBERS).filter_map(member).collect(),
            settings: data.get(SETTINGS).map(|text| serde_json::from_str(text)).transpose().ok()?,
        })
    }

    /// The ConfigMap.
    pub(crate) fn manifest(&self) -> String {
        let metadata = json!({"name": NAME, "namespace": NAMESPACE});
        let data = json!({
            "kubeconfig": Kubeconfig::cluster(&self.endpoint, &self.authority),
            VIRTUAL_ADDRESS: self.virtual_address.map(|address| address.to_string()).unwrap_or_default(),
            MASTERS: joined(&self.masters),
            NAMES: self.names.join(","),
            MEMBERS: pairs(&self.members),
            SETTINGS: self.settings.as_ref().map(|settings| json!(settings).to_string()),
        });
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}).to_string()
    }

    /// The addresses for the `trireme join` command.
    pub(crate) fn addresses(&self) -> String {
        let typed = |address: &IpAddr| SocketAddr::new(*address, API_PORT).to_string();
        match self.masters.as_slice() {
            [] => self.endpoint.trim_start_matches("https://").to_owned(),
            masters => masters.iter().map(typed).collect::<Vec<_>>().join(","),
        }
    }
}

/// Reads cluster-info with a host's own kubeconfig.
pub(crate) async fn get_as_host(host: &Host) -> Result<ClusterInfo> {
    let client = match host.role {
        Role::Master => connect(&host.paths.config.join("admin.conf")).await?,
        Role::Worker => anonymous(config(&host.paths.config.join("kubelet.conf")).await?)?,
    };
    ClusterInfo::get(&client).await
}

/// Replaces the cluster-wide settings.
pub(crate) async fn update_settings(client: &Client, settings: &Settings) -> Result<()> {
    let patch = Patch::Merge(json!({"data": {SETTINGS: json!(settings).to_string()}}));
    let changed = api(client).patch(NAME, &PatchParams::default(), &patch).await;
    changed.map(drop).map_err(Error::api("change the settings in kube-public/cluster-info"))
}

/// Makes the settings say whether this master is a witness.
pub(crate) async fn publish_witness(client: &Client, info: &mut ClusterInfo, host: &Host) -> Result<()> {
    let is_outdated = |settings: &&mut Settings| settings.witnesses.contains(&host.name) != host.witness;
    let Some(settings) = info.settings.as_mut().filter(is_outdated) else { return Ok(()) };
    settings.witnesses.remove(&host.name);
    settings.witnesses.extend(host.witness.then(|| host.name.clone()));
    update_settings(client, settings).await
}

/// Updates the lists of masters if they have changed. Other keys are not written, because a CA rotation may
/// be changing them.
pub(crate) async fn publish_masters(client: &Client, endpoint: &str, cluster: &Cluster) -> Result<()> {
    let old = ClusterInfo::get(client).await?;
    let new = ClusterInfo::new(endpoint, &old.authority, cluster);
    let mut data = json!({NAMES: new.names.join(","), MEMBERS: pairs(&new.members)});
    // `new.masters` is empty if this master believes that the cluster has an endpoint. In that case the
    // addresses that other masters published are left as they are.
    let has_moved = !new.masters.is_empty() && new.masters != old.masters;
    if has_moved {
        data[MASTERS] = joined(&new.masters).into();
    } else if new.names == old.names && new.members == old.members {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"data": data}));
    let named = api(client).patch(NAME, &PatchParams::default(), &patch).await;
    named.map(drop).map_err(Error::api("update the masters in kube-public/cluster-info"))
}

/// The raw ConfigMap, including its signatures.
pub(crate) async fn read(client: &Client) -> Result<ConfigMap> {
    api(client).get(NAME).await.map_err(Error::api("read kube-public/cluster-info"))
}

/// Whether the signature that `info` holds for `token` is valid; `None` if it holds none for that token.
pub(crate) fn is_signed(info: &ConfigMap, token: &admin::Token) -> Option<bool> {
    let data = info.data.as_ref()?;
    let signature = data.get(&format!("jws-kubeconfig-{}", token.id()))?;
    Some(*signature == token.signature(data.get("kubeconfig")?))
}

fn api(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), NAMESPACE)
}

fn joined(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn pairs(masters: &[Master]) -> String {
    masters.iter().map(|master| format!("{}={}", master.name, master.address)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_info_lists_the_masters_if_there_is_no_load_balancer() {
        let check = |endpoint: &str, masters: &[&str], expect: &str| {
            let master = |address: &&str| Master { name: "m".into(), address: address.parse().unwrap() };
            let cluster = Cluster { masters: masters.iter().map(master).collect(), ..Cluster::default() };
            let info = ClusterInfo::new(endpoint, "authority", &cluster);
            assert_eq!(info.addresses(), expect, "{endpoint}");
            let read = ClusterInfo::parse(&serde_json::from_str(&info.manifest()).unwrap());
            assert_eq!(read, Some(info), "{endpoint}");
        };
        let masters = ["10.0.0.1", "10.0.0.2"];
        check("https://10.0.0.1:6443", &masters[..1], "10.0.0.1:6443");
        check("https://10.0.0.2:6443", &masters, "10.0.0.1:6443,10.0.0.2:6443");
        check("https://10.0.0.1:443", &masters, "10.0.0.1:443");
        check("https://k8s.example.com:6443", &masters, "k8s.example.com:6443");
        check("https://[fd00::1]:6443", &["fd00::1", "fd00::2"], "[fd00::1]:6443,[fd00::2]:6443");
    }

    #[test]
    fn components_find_the_hosts_in_cluster_info() {
        use crate::config::settings::{Transition, Tunnel};
        let [master, old, new] = [1, 100, 101].map(|last| IpAddr::from([10, 0, 0, last]));
        let masters = vec![Master { name: "m".into(), address: master }];
        let mut cluster = Cluster { masters, virtual_address: Some(old), ..Cluster::default() };
        for (transition, masters, has_wireguard) in [
            (Transition::Endpoint(vec![new]), vec![master, old, new], false),
            (Transition::Tunnel(Tunnel::Wireguard), vec![master, old], true),
        ] {
            cluster.settings.transition = Some(transition);
            let info = ClusterInfo::new("https://api.test", "authority", &cluster);
            let found = meta::rules::hosts::Published::read(&serde_json::from_str(&info.manifest()).unwrap());
            assert_eq!((found.masters, found.has_wireguard), (masters, has_wireguard));
            assert_eq!(found.endpoint, Some(info.endpoint));
        }
    }

    #[test]
    fn an_earlier_version_names_no_masters() {
        let kubeconfig = Kubeconfig::cluster("https://10.0.0.1:6443", "authority");
        let info = serde_json::from_value(json!({"metadata": {}, "data": {"kubeconfig": kubeconfig}}));
        let info = ClusterInfo::parse(&info.unwrap()).unwrap();
        assert_eq!((info.virtual_address, info.masters), (None, Vec::new()));
        let data = json!({"kubeconfig": kubeconfig, NAMES: "m2", MEMBERS: "m1=10.0.0.1,m2=10.0.0.2"});
        let info =
            ClusterInfo::parse(&serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap());
        assert_eq!(pairs(&info.unwrap().members), "m2=10.0.0.2", "m1 has left since the way back");
    }
}
