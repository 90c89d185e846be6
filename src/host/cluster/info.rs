//! The ConfigMap `kube-public/cluster-info`: the public information with which a joining host discovers the
//! cluster.
//!
//! In a cluster without an endpoint it lists all masters, including those that are down. Workers configure
//! their local load balancers from that list.
//!
//! Invariant: every write names the version that it has read, so no change reverts another.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    pin::pin,
};

use futures::{TryStreamExt, future::select_ok};
use host_base::{Error, Result};
use host_config::{
    components::{API_PORT, Cluster, Host, Master, Role, is_master_address, url},
    settings::{Part, Settings},
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{ObjectMeta, PostParams},
    runtime::watcher::watch_object,
};
use meta::rules::hosts::NETWORK_KEY_PREFIX;
use pki::Kubeconfig;
use serde_json::json;

use crate::api::{anonymous, authority, config, connect, endpoint, with_server};

const NAME: &str = "cluster-info";
const NAMESPACE: &str = "kube-public";

/// The ConfigMap in kube-system with the plan of an unfinished `trireme change`.
pub const CHANGE: &str = "trireme-change";

pub const INVALID: &str = "the ConfigMap kube-public/cluster-info is missing or invalid";
pub const INVALID_REMEDY: &str = "run trireme config apply --force on a master, which writes it again";

/// Keys in addition to kubeadm's `kubeconfig`. A value is empty if it does not apply to the cluster.
const VIRTUAL_ADDRESS: &str = "virtualAddress";
const MASTERS: &str = "masters";
const NAMES: &str = "masterNames";
const MEMBERS: &str = "masterAddresses";
const SETTINGS: &str = "settings";
const GENERATION: &str = "generation";
const DISABLED: &str = "disabled";
const CA_SIGNATURE: &str = "caSignature";
const TURN: &str = "turn";
const WIREGUARD_ENDED: &str = "wireguardEnded";

/// The number of times that a write is tried while others write too.
const MAX_ATTEMPTS: usize = 20;

/// The contents of cluster-info.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterInfo {
    pub endpoint: String,
    /// The cluster's CA bundle.
    pub authority: String,
    /// The masters' virtual IP, if the endpoint is one.
    pub virtual_address: Option<IpAddr>,
    /// The masters' addresses, if the cluster has no endpoint and each worker runs a local load balancer.
    pub masters: Vec<IpAddr>,
    /// The names of all masters, which workers must not use. They are already public in the masters'
    /// certificates.
    pub names: Vec<String>,
    /// The names and addresses of all masters, which are also public in their certificates. Empty until a
    /// master has published them.
    pub members: Vec<Master>,
    /// The cluster-wide settings. Without them, the defaults apply.
    pub settings: Option<Settings>,
    /// The number of changes of the settings and the endpoint.
    pub generation: u64,
    /// The host that may restart now, followed by those whose unfinished turns it has interrupted.
    pub turns: Vec<String>,
    /// The last time that `trireme change` has replaced WireGuard.
    pub wireguard_ended: Option<Timestamp>,
    /// The built-in parts that a master has turned off.
    pub disabled: BTreeSet<Part>,
    /// The signature of the CA by the secret of `trireme setup`.
    pub ca_signature: String,
}

impl ClusterInfo {
    /// Builds the information from a master's local state.
    pub fn new(endpoint: &str, authority: &str, cluster: &Cluster) -> Self {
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
            generation: 0,
            turns: Vec::new(),
            wireguard_ended: None,
            disabled: cluster.settings.disable.clone(),
            ca_signature: String::new(),
        }
    }

    /// Reads cluster-info. The client must be anonymous, as with kubeadm, or an administrator.
    pub async fn get(client: &Client) -> Result<Self> {
        Self::of(&read(client).await?)
    }

    pub fn of(info: &ConfigMap) -> Result<Self> {
        Self::parse(info).ok_or_else(|| Error::Refused(format!("{INVALID}: {INVALID_REMEDY}")))
    }

    fn parse(info: &ConfigMap) -> Option<Self> {
        let data = info.data.as_ref()?;
        let (endpoint, authority) = Kubeconfig::parse_cluster(data.get("kubeconfig")?)?;
        let list = |key: &str| data.get(key).into_iter().flat_map(|text| text.split_terminator(','));
        // An address whose name is not listed is stale.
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
            generation: data.get(GENERATION).and_then(|text| text.parse().ok()).unwrap_or(0),
            turns: list(TURN).map(str::to_owned).collect(),
            wireguard_ended: data.get(WIREGUARD_ENDED).and_then(|text| text.parse().ok()),
            disabled: data.get(DISABLED).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default(),
            ca_signature: data.get(CA_SIGNATURE).cloned().unwrap_or_default(),
        })
    }

    fn data(&self) -> BTreeMap<&'static str, String> {
        let mut data = BTreeMap::from([
            ("kubeconfig", Kubeconfig::cluster(&self.endpoint, &self.authority)),
            (VIRTUAL_ADDRESS, joined(self.virtual_address.as_slice())),
            (MASTERS, joined(&self.masters)),
            (NAMES, self.names.join(",")),
            (MEMBERS, pairs(&self.members)),
            (GENERATION, self.generation.to_string()),
            (TURN, self.turns.join(",")),
            (DISABLED, json!(self.disabled).to_string()),
            (CA_SIGNATURE, self.ca_signature.clone()),
        ]);
        data.extend(self.settings.as_ref().map(|settings| (SETTINGS, json!(settings).to_string())));
        data.extend(self.wireguard_ended.map(|time| (WIREGUARD_ENDED, time.to_string())));
        data
    }

    /// Puts the keys that differ into a ConfigMap, and counts the generation. The other keys stay as they are written,
    /// because tokens sign that text, and a later release may have more settings.
    fn write_to(&mut self, map: &mut ConfigMap) {
        let old = Self::parse(map);
        if let Some(old) = &old {
            let is_changed = old.settings != self.settings || old.endpoint != self.endpoint;
            self.generation = old.generation.saturating_add(is_changed.into());
        }
        // A master that is leaving may publish its key once more after its name was removed.
        let is_master = |name: &str| self.names.iter().any(|master| master == name);
        let data = map.data.get_or_insert_default();
        data.retain(|key, _| key.strip_prefix(NETWORK_KEY_PREFIX).is_none_or(is_master));
        let old = old.map(|old| old.data()).unwrap_or_default();
        let changed = self.data().into_iter().filter(|(key, text)| old.get(key) != Some(text));
        data.extend(changed.map(|(key, text)| (key.into(), text)));
    }

    /// Sets the endpoint, and the masters as `cluster` has them.
    pub fn set_endpoint(&mut self, endpoint: &str, cluster: &Cluster) {
        let new = Self::new(endpoint, &self.authority, cluster);
        Self {
            endpoint: self.endpoint,
            virtual_address: self.virtual_address,
            masters: self.masters,
            names: self.names,
            members: self.members,
            ..
        } = new;
    }

    /// Sets the lists of masters. Their addresses for workers stay if this master believes that there is an endpoint.
    fn set_masters(&mut self, endpoint: &str, cluster: &Cluster) {
        let new = Self::new(endpoint, &self.authority, cluster);
        self.names = new.names;
        self.members = new.members;
        if !new.masters.is_empty() {
            self.masters = new.masters;
        }
    }

    /// Makes the settings say whether a master is a witness.
    pub fn set_witness(&mut self, host: &Host) {
        if let Some(settings) = &mut self.settings {
            settings.witnesses.remove(&host.name);
            settings.witnesses.extend(host.is_witness().then(|| host.name.clone()));
        }
    }

    /// Creates or replaces cluster-info, for the first master of a new, restored or recovered cluster.
    pub async fn publish(&self, client: &Client) -> Result<()> {
        // A restored store has the built-in parts of its own time.
        let disabled = |map: &ConfigMap| Self::parse(map).as_ref().unwrap_or(self).disabled.clone();
        write(client, |map| Ok(Self { disabled: disabled(map), ..self.clone() })).await.map(drop)
    }

    /// The addresses for the `trireme join` command.
    pub fn addresses(&self) -> String {
        let typed = |address: &IpAddr| SocketAddr::new(*address, API_PORT).to_string();
        match self.masters.as_slice() {
            [] => self.endpoint.trim_start_matches("https://").to_owned(),
            masters => masters.iter().map(typed).collect::<Vec<_>>().join(","),
        }
    }
}

/// Reads cluster-info with a host's own kubeconfig.
pub async fn get_as_host(host: &Host) -> Result<ClusterInfo> {
    let client = match host.role() {
        Role::Master => connect(&host.paths.admin_conf()).await?,
        Role::Worker => anonymous(config(&host.paths.kubelet_conf()).await?)?,
    };
    ClusterInfo::get(&client).await
}

/// Reads cluster-info on a worker whose load balancer may not run yet. `None` if all servers fail.
pub async fn get_from_any_server(setup: &Setup) -> Option<ClusterInfo> {
    let own = config(&setup.host.paths.kubelet_conf()).await.ok()?;
    let get = async |master: Option<IpAddr>| {
        let mut server = own.clone();
        if let Some(master) = master {
            server = with_server(server, &url(master, API_PORT)).map_err(drop)?;
        }
        let client = anonymous(server).map_err(drop)?;
        ClusterInfo::get(&client).await.map_err(drop)
    };
    let servers = [None].into_iter().chain(setup.cluster.masters.iter().map(|master| Some(master.address)));
    let (info, _) = select_ok(servers.map(|server| Box::pin(get(server)))).await.ok()?;
    Some(info)
}

/// Passes each version of cluster-info to `take`, until the watch fails; `None` if it is missing or invalid.
pub async fn watch(client: &Client, mut take: impl FnMut(Option<ClusterInfo>)) {
    let mut versions = pin!(watch_object(api(client), NAME));
    while let Ok(Some(map)) = versions.try_next().await {
        take(map.as_ref().and_then(ClusterInfo::parse));
    }
}

/// Writes cluster-info as a master knows it, if it is missing or invalid.
pub async fn repair(client: &Client, setup: &Setup) -> Result<()> {
    let paths = &setup.host.paths;
    let own = ClusterInfo::new(&endpoint(paths)?, &authority(paths)?, &setup.cluster);
    write(client, |map| Ok(ClusterInfo::parse(map).unwrap_or_else(|| own.clone()))).await.map(drop)
}

/// The plan of an unfinished `trireme change`.
pub async fn change(client: &Client) -> Result<Option<ConfigMap>> {
    let maps = Api::namespaced(client.clone(), "kube-system");
    maps.get_opt(CHANGE).await.map_err(Error::api("read the plan of a change"))
}

/// Reads cluster-info; `None` if it is missing or invalid.
pub async fn find(client: &Client) -> Result<Option<ClusterInfo>> {
    let map = api(client).get_opt(NAME).await.map_err(Error::api("read kube-public/cluster-info"))?;
    Ok(map.as_ref().and_then(ClusterInfo::parse))
}

/// Publishes the masters as one of them knows them, and returns the result.
pub async fn publish_masters(client: &Client, setup: &Setup) -> Result<ClusterInfo> {
    let endpoint = endpoint(&setup.host.paths)?;
    let change = |info: &mut ClusterInfo| {
        info.set_masters(&endpoint, &setup.cluster);
        info.set_witness(&setup.host);
    };
    update(client, change).await
}

/// Changes cluster-info, and returns the result. `change` is called again if another write came between.
pub async fn update(client: &Client, mut change: impl FnMut(&mut ClusterInfo)) -> Result<ClusterInfo> {
    let changed = |map: &ConfigMap| {
        let mut info = ClusterInfo::of(map)?;
        change(&mut info);
        Ok(info)
    };
    write(client, changed).await
}

async fn write(
    client: &Client,
    mut wanted: impl FnMut(&ConfigMap) -> Result<ClusterInfo>,
) -> Result<ClusterInfo> {
    let maps = api(client);
    for _ in 0..MAX_ATTEMPTS {
        let found = maps.get_opt(NAME).await.map_err(Error::api("read kube-public/cluster-info"))?;
        let metadata = ObjectMeta { name: Some(NAME.into()), ..ObjectMeta::default() };
        let mut map = found.clone().unwrap_or(ConfigMap { metadata, ..ConfigMap::default() });
        let mut info = wanted(&map)?;
        info.write_to(&mut map);
        let written = match found {
            Some(old) if old == map => return Ok(info),
            Some(_) => maps.replace(NAME, &PostParams::default(), &map).await,
            None => maps.create(&PostParams::default(), &map).await,
        };
        if !matches!(&written, Err(kube::Error::Api(status)) if status.code == 409) {
            return written.map(|_| info).map_err(Error::api("write kube-public/cluster-info"));
        }
    }
    Err(Error::Refused(
        "cannot write kube-public/cluster-info, because another program keeps changing it".into(),
    ))
}

/// The raw ConfigMap, including its signatures.
pub async fn read(client: &Client) -> Result<ConfigMap> {
    api(client).get(NAME).await.map_err(Error::api("read kube-public/cluster-info"))
}

/// Whether `info` holds a valid signature of `token`.
pub fn is_signed(info: &ConfigMap, token: &pki::Token) -> bool {
    let value = |key: &str| info.data.as_ref()?.get(key);
    let signature = value(&format!("jws-kubeconfig-{}", token.id()));
    signature.zip(value("kubeconfig")).is_some_and(|(signature, text)| *signature == token.signature(text))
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

    fn written(info: &ClusterInfo) -> ConfigMap {
        let mut map = ConfigMap::default();
        info.clone().write_to(&mut map);
        map
    }

    #[test]
    fn only_changed_keys_are_written_and_only_settings_count_as_a_generation() {
        let mut info = ClusterInfo::new("https://api.test", "authority", &Cluster::default());
        let mut map = written(&info);
        let of_later_release = r#"{"more": 1}"#;
        map.data.get_or_insert_default().insert(SETTINGS.into(), of_later_release.into());
        info.turns = vec!["m1".into(), "w1".into()];
        info.wireguard_ended = Some(Timestamp::UNIX_EPOCH);
        info.write_to(&mut map);
        assert_eq!((info.generation, map.data.as_ref().unwrap()[SETTINGS].as_str()), (0, of_later_release));
        info.settings = Some(Settings::of_new_cluster());
        info.write_to(&mut map);
        assert_eq!(info.generation, 1);
        assert_eq!(ClusterInfo::parse(&map), Some(info));
    }

    #[test]
    fn cluster_info_lists_the_masters_if_there_is_no_load_balancer() {
        let check = |endpoint: &str, masters: &[&str], expect: &str| {
            let master = |address: &&str| Master { name: "m".into(), address: address.parse().unwrap() };
            let cluster = Cluster { masters: masters.iter().map(master).collect(), ..Cluster::default() };
            let info = ClusterInfo::new(endpoint, "authority", &cluster);
            assert_eq!(info.addresses(), expect, "{endpoint}");
            let read = ClusterInfo::parse(&written(&info));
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
        use host_config::settings::{Transition, Tunnel};
        let [master, old, new] = [1, 100, 101].map(|last| IpAddr::from([10, 0, 0, last]));
        let masters = vec![Master { name: "m".into(), address: master }];
        let mut cluster = Cluster { masters, virtual_address: Some(old), ..Cluster::default() };
        for (transition, masters, has_wireguard) in [
            (Transition::Endpoint(vec![new]), vec![master, old, new], false),
            (Transition::Tunnel(Tunnel::Wireguard), vec![master, old], true),
        ] {
            cluster.settings.transition = Some(transition);
            let info = ClusterInfo::new("https://api.test", "authority", &cluster);
            let found = meta::rules::hosts::Published::read(&written(&info));
            assert_eq!((found.masters, found.has_wireguard), (masters, has_wireguard));
            assert_eq!(found.endpoint, Some(info.endpoint));
        }
    }

    #[test]
    fn a_removed_master_loses_its_wireguard_key() {
        let mut info = ClusterInfo::new("https://api.test", "authority", &Cluster::default());
        info.names = vec!["m1".into(), "m2".into()];
        let mut map = written(&info);
        let keys = ["network.m1", "network.m2", "network.earlier"];
        map.data.get_or_insert_default().extend(keys.map(|key| (key.into(), "{}".into())));
        info.names.pop();
        info.write_to(&mut map);
        assert_eq!(keys.map(|key| map.data.as_ref().unwrap().contains_key(key)), [true, false, false]);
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
