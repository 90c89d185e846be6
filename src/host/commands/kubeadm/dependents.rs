//! The parts of a taken-over cluster that reach the API through a single master.
//!
//! kubeadm writes one server into the ConfigMap `kube-proxy` and into each `kubelet.conf`. Without a
//! `controlPlaneEndpoint`, that is the first master. `Facts::read` queries the API; the rest is pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use host_base::{Error, Result};
use host_config::components::host_of;
use kube::Client;
use meta::Object;
use meta::rules::hosts::MASTER_LABEL;
use serde::Deserialize;
use serde_json::Value;

use super::data::Data;

/// The annotation in which the operator records the server of a Node's `kubelet.conf`. The API does not show
/// that file.
const SERVER_ANNOTATION: &str = "trireme.io/kubelet-server";
/// The variable with which a network plug-in reaches the API before Services work.
const SERVER_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";
/// The programs that kubeadm's documentation suggests for holding a virtual IP.
const ADDRESS_HOLDERS: [&str; 2] = ["kube-vip", "keepalived"];
/// The ConfigMap in which Calico has that variable, and its namespaces.
const CALICO_MAP: &str = "kubernetes-services-endpoint";
const CALICO_NAMESPACES: [&str; 2] = ["kube-system", "tigera-operator"];
/// The ConfigMaps that may name a server.
const CONFIG_MAPS: [&str; 4] = ["kubeadm-config", "cluster-info", "kube-proxy", CALICO_MAP];
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const SHARED_ADDRESS: &str = "a load balancer for all masters, whose name is in tls-san";

/// Something that stops working without one master.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Dependent {
    /// The address of that master.
    pub(crate) master: IpAddr,
    /// The dependent, and the effect of losing the master. A sentence without its full stop.
    pub(crate) problem: String,
    /// The remedy. A sentence without its full stop.
    pub(crate) remedy: String,
}

impl fmt::Display for Dependent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem, self.remedy)
    }
}

/// Returns everything that depends on a single one of `masters`, which are the addresses of all masters.
/// The client must be an administrator's.
pub(crate) async fn dependents(client: &Client, masters: &[IpAddr]) -> Result<Vec<Dependent>> {
    Ok(Facts::read(client).await?.dependents(masters).await)
}

/// The objects that may name a server.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    nodes: Vec<Object>,
    config_maps: Vec<Object>,
    daemon_sets: Vec<Object>,
    /// The pods of kube-system.
    pods: Vec<Object>,
}

/// A client of the API whose server is fixed.
struct ApiClient {
    /// The server's name or address.
    host: String,
    /// The beginning of a sentence, which the server completes.
    subject: String,
    effect: &'static str,
    remedy: String,
}

#[derive(Deserialize)]
struct List {
    items: Option<Vec<Object>>,
}

async fn list(client: &Client, path: String) -> Result<Vec<Object>> {
    let action = format!("list {path}");
    let request = http::Request::get(path).body(Vec::new()).map_err(Error::api(action.clone()))?;
    Ok(client.request::<List>(request).await.map_err(Error::api(action))?.items.unwrap_or_default())
}

impl Facts {
    async fn read(client: &Client) -> Result<Self> {
        let named = |name| list(client, format!("/api/v1/configmaps?fieldSelector=metadata.name%3D{name}"));
        let (nodes, config_maps, daemon_sets, pods) = futures::try_join!(
            list(client, "/api/v1/nodes".into()),
            futures::future::try_join_all(CONFIG_MAPS.map(named)),
            list(client, "/apis/apps/v1/daemonsets".into()),
            list(client, "/api/v1/namespaces/kube-system/pods".into()),
        )?;
        Ok(Self { nodes, config_maps: config_maps.concat(), daemon_sets, pods })
    }

    /// The facts of a cluster before its takeover.
    pub(crate) fn of(data: &Data) -> Self {
        Self {
            nodes: data.all("minions/").collect(),
            config_maps: data.all("configmaps/").filter(|map| CONFIG_MAPS.contains(&map.name())).collect(),
            daemon_sets: data.all("daemonsets/").collect(),
            pods: data.all("pods/kube-system/").collect(),
        }
    }

    /// Resolves the servers' names, and returns what depends on a single one of `masters`.
    pub(crate) async fn dependents(&self, masters: &[IpAddr]) -> Vec<Dependent> {
        let mut found = Vec::new();
        let clients =
            masters.iter().flat_map(|&master| self.clients(master).into_iter().map(move |one| (master, one)));
        let clients: Vec<_> = clients.collect();
        let addresses =
            futures::future::join_all(clients.iter().map(|(_, client)| resolve(&client.host))).await;
        for ((master, ApiClient { host, subject, effect, remedy }), addresses) in
            clients.into_iter().zip(addresses)
        {
            if addresses == BTreeSet::from([master]) {
                let problem = format!("{subject} only through the master {host}: without it, {effect}");
                found.push(Dependent { master, problem, remedy });
            }
        }
        found.into_iter().chain(self.sole_holder(masters)).collect()
    }

    /// An entry of a ConfigMap.
    fn entry(&self, namespace: &str, name: &str, key: &str) -> Option<&str> {
        let map = self.config_maps.iter().find(|map| (map.namespace(), map.name()) == (namespace, name))?;
        map.map_at("data")?.get(key)?.as_str()
    }

    /// The clients with a fixed server, but for the kubelet on `master` itself.
    fn clients(&self, master: IpAddr) -> Vec<ApiClient> {
        self.proxy().into_iter().chain(self.plugins()).chain(self.kubelets(master)).collect()
    }

    fn proxy(&self) -> Option<ApiClient> {
        self.daemon_sets.iter().find(|set| (set.namespace(), set.name()) == ("kube-system", "kube-proxy"))?;
        Some(ApiClient {
            host: server_of(self.entry("kube-system", "kube-proxy", "kubeconfig.conf")?)?,
            subject: "The DaemonSet kube-proxy reaches the API".into(),
            effect: "Services are no longer updated on any node",
            remedy: format!(
                "Set the server in the ConfigMap kube-system/kube-proxy to {SHARED_ADDRESS}, and run kubectl \
                 --namespace kube-system rollout restart daemonset kube-proxy"
            ),
        })
    }

    /// The network plug-ins that set [`SERVER_VARIABLE`]. Users' workloads do not count: they must not be able to
    /// keep a master from leaving.
    fn plugins(&self) -> Vec<ApiClient> {
        let client = |kind: &str, object: &Object, host: &str| ApiClient {
            host: host.into(),
            subject: format!("The pods of the {kind} {}/{} reach the API", object.namespace(), object.name()),
            effect: "they see no more changes",
            remedy: format!("Set {SERVER_VARIABLE} there to {SHARED_ADDRESS}, and restart the pods"),
        };
        let of_set = |set: &Object| {
            let containers = set.list_at("spec.template.spec.containers").iter();
            let mut variables = containers.filter_map(|container| container["env"].as_array()).flatten();
            let host = variables.find(|variable| variable["name"] == SERVER_VARIABLE)?["value"].as_str()?;
            Some(client("DaemonSet", set, host))
        };
        let of_map = |map: &Object| {
            Some(client("ConfigMap", map, map.map_at("data")?.get(SERVER_VARIABLE)?.as_str()?))
        };
        let sets = self.daemon_sets.iter().filter(|set| set.bool_at("spec.template.spec.hostNetwork"));
        let is_calicos =
            |map: &&Object| map.name() == CALICO_MAP && CALICO_NAMESPACES.contains(&map.namespace());
        sets.filter_map(of_set).chain(self.config_maps.iter().filter(is_calicos).filter_map(of_map)).collect()
    }

    /// The kubelets that Trireme did not set up, by server.
    fn kubelets(&self, master: IpAddr) -> Vec<ApiClient> {
        let (mut by_host, usual) = (BTreeMap::<String, Vec<&str>>::new(), self.kubeadm_server());
        for node in self.nodes.iter().filter(|node| is_foreign(node) && address_of(node) != Some(master)) {
            if let Some(host) = node.annotation(SERVER_ANNOTATION).and_then(host_of).or(usual.clone()) {
                by_host.entry(host).or_default().push(node.name());
            }
        }
        let client = |(host, names): (String, Vec<&str>)| ApiClient {
            host,
            subject: format!(
                "The kubelets that Trireme did not set up ({}) reach the API",
                shortened(&names)
            ),
            effect: "their nodes become NotReady",
            remedy: format!(
                "Convert these nodes. Or set the server in their /etc/kubernetes/kubelet.conf to {SHARED_ADDRESS}, \
                 restart the kubelet, and run kubectl annotate --overwrite node NAME {SERVER_ANNOTATION}=URL"
            ),
        };
        by_host.into_iter().map(client).collect()
    }

    /// The server that kubeadm wrote into the kubelets' kubeconfigs. Without an endpoint, it has a single master.
    fn kubeadm_server(&self) -> Option<String> {
        let config = self.entry("kube-system", "kubeadm-config", "ClusterConfiguration").unwrap_or_default();
        let config: Object = serde_saphyr::from_str(config).unwrap_or_default();
        let endpoint = Some(config.str_at("controlPlaneEndpoint")).filter(|text| !text.is_empty());
        let first = self.nodes.iter().find(|node| is_foreign(node) && node.label(MASTER_LABEL).is_some());
        endpoint
            .and_then(host_of)
            .or_else(|| Some(address_of(first?)?.to_string()))
            .or_else(|| server_of(self.entry("kube-public", "cluster-info", "kubeconfig")?))
    }

    /// The master whose static pod holds the endpoint, if no other master can take the address.
    fn sole_holder(&self, masters: &[IpAddr]) -> Option<Dependent> {
        let on_master = |pod: &Object| {
            let node = self.nodes.iter().find(|node| node.name() == pod.str_at("spec.nodeName"))?;
            address_of(node).filter(|address| masters.contains(address))
        };
        let holders: Vec<&Object> = self.pods.iter().filter(|pod| holds_address(pod)).collect();
        let hosts: BTreeSet<IpAddr> = holders.iter().copied().filter_map(on_master).collect();
        let is_static = |pod: &Object| pod.annotation("kubernetes.io/config.mirror").is_some();
        let pod = holders.iter().copied().find(|&pod| is_static(pod) && on_master(pod).is_some())?;
        let master = hosts.first().copied().filter(|_| hosts.len() == 1)?;
        Some(Dependent {
            master,
            problem: format!(
                "The static pod {} holds the endpoint's address, and no master but {master} has such a pod: without \
                 that master, or after kubeadm reset on it, nothing reaches the API there",
                pod.name()
            ),
            remedy: "Run the program on the other masters too, as a DaemonSet in kube-system".into(),
        })
    }
}

/// Whether a Node has a kubelet other than Trireme's.
fn is_foreign(node: &Object) -> bool {
    cluster::nodes::is_foreign(node.str_at("status.nodeInfo.kubeletVersion"))
}

fn address_of(node: &Object) -> Option<IpAddr> {
    let internal = node.list_at("status.addresses").iter().find(|address| address["type"] == "InternalIP")?;
    internal["address"].as_str()?.parse().ok()
}

fn holds_address(pod: &Object) -> bool {
    let is_holder = |container: &Value| {
        let image =
            container["image"].as_str().and_then(|image| image.rsplit('/').next()).unwrap_or_default();
        // kube-vip's cloud provider only assigns addresses to Services.
        ADDRESS_HOLDERS.iter().any(|program| image.contains(program)) && !image.contains("cloud-provider")
    };
    pod.list_at("spec.containers").iter().any(is_holder)
}

/// The name or address of the first server in a kubeconfig.
fn server_of(kubeconfig: &str) -> Option<String> {
    let config: Value = serde_saphyr::from_str(kubeconfig).ok()?;
    host_of(config["clusters"][0]["cluster"]["server"].as_str()?)
}

/// The addresses of a name or address; none if the lookup fails.
async fn resolve(host: &str) -> BTreeSet<IpAddr> {
    let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    found.into_iter().flatten().flatten().map(|address| address.ip()).collect()
}

fn shortened(names: &[&str]) -> String {
    match names.split_at_checked(5) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FIRST: &str = "10.0.0.1";

    fn object(namespace: &str, name: &str, mut fields: Value) -> Object {
        (fields["metadata"]["namespace"], fields["metadata"]["name"]) = (namespace.into(), name.into());
        fields.try_into().unwrap()
    }

    fn node(name: &str, address: &str, version: &str) -> Object {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        object("", name, json!({"status": {"addresses": addresses, "nodeInfo": {"kubeletVersion": version}}}))
    }

    fn kubeconfig(host: &str) -> String {
        format!("clusters:\n- cluster: {{server: 'https://{host}:6443', certificate-authority: /ca.crt}}")
    }

    /// kubeadm's master m1 and worker w1, and Trireme's master m2. All clients name `server`.
    fn cluster(server: &str) -> Facts {
        let map =
            |namespace, name, key: &str| object(namespace, name, json!({"data": {key: kubeconfig(server)}}));
        Facts {
            nodes: vec![
                node("m1", FIRST, "v1.34.3"),
                node("m2", "10.0.0.2", "v1.35.0+trireme.0.2.0"),
                node("w1", "10.0.0.9", "v1.34.3"),
            ],
            config_maps: vec![
                map("kube-system", "kube-proxy", "kubeconfig.conf"),
                map("kube-public", "cluster-info", "kubeconfig"),
            ],
            daemon_sets: vec![object("kube-system", "kube-proxy", json!({}))],
            pods: Vec::new(),
        }
    }

    async fn check(facts: &Facts, expect: &[&str]) {
        let found = facts.dependents(&[FIRST, "10.0.0.2"].map(|text| text.parse().unwrap())).await;
        let fits = |(one, part): (&Dependent, &&str)| format!("{}: {one}", one.master).contains(part);
        assert!(found.len() == expect.len() && found.iter().zip(expect).all(fits), "{found:#?}");
    }

    #[tokio::test]
    async fn without_an_endpoint_the_proxy_and_the_old_kubelets_depend_on_the_first_master() {
        let mut facts = cluster(FIRST);
        let kubelets = "10.0.0.1: The kubelets that Trireme did not set up (w1) reach";
        check(&facts, &["10.0.0.1: The DaemonSet kube-proxy", kubelets]).await;
        facts.daemon_sets.clear();
        check(&facts, &[kubelets]).await;
        facts.nodes[2].set_annotation(SERVER_ANNOTATION, "https://10.0.0.2:6443");
        check(&facts, &["10.0.0.2: The kubelets that Trireme did not set up (w1)"]).await;
        facts.nodes[2].set_annotation(SERVER_ANNOTATION, "https://10.0.0.100:6443");
        check(&facts, &[]).await;
    }

    #[tokio::test]
    async fn kubeadms_configuration_decides_which_server_the_kubelets_have() {
        let mut facts = cluster("10.0.0.100");
        check(&facts, &[]).await;
        facts.nodes[0].set_meta("labels", json!({MASTER_LABEL: ""}));
        check(&facts, &["10.0.0.1: The kubelets"]).await;
        let data = json!({"data": {"ClusterConfiguration": "controlPlaneEndpoint: 10.0.0.100:6443"}});
        facts.config_maps.push(object("kube-system", "kubeadm-config", data));
        check(&facts, &[]).await;
    }

    #[tokio::test]
    async fn a_network_plugin_may_name_the_master() {
        let mut facts = cluster("10.0.0.100");
        let containers = json!([{}, {"env": [{"name": SERVER_VARIABLE, "value": FIRST}]}]);
        for (namespace, is_plugin) in [("kube-system", true), ("shop", false)] {
            let pod = json!({"spec": {"hostNetwork": is_plugin, "containers": containers}});
            facts.daemon_sets.push(object(namespace, "cilium", json!({"spec": {"template": pod}})));
            facts.config_maps.push(object(namespace, CALICO_MAP, json!({"data": {SERVER_VARIABLE: FIRST}})));
        }
        check(&facts, &["DaemonSet kube-system/cilium", "ConfigMap kube-system/kubernetes-services"]).await;
    }

    #[tokio::test]
    async fn a_static_pod_is_the_sole_holder_until_another_master_has_one() {
        let pod = |node: &str, annotations: Value| {
            let spec = json!({"nodeName": node, "containers": [{"image": "example.test/kube-vip:v0.8"}]});
            let fields = json!({"metadata": {"annotations": annotations}, "spec": spec});
            object("kube-system", &format!("kube-vip-{node}"), fields)
        };
        let mut facts = cluster("10.0.0.100");
        // w1 is a former master: it has no API server behind the address.
        facts.pods = ["w1", "m1"].map(|node| pod(node, json!({"kubernetes.io/config.mirror": "a"}))).into();
        check(&facts, &["10.0.0.1: The static pod kube-vip-m1 holds"]).await;
        facts.pods.push(pod("m2", json!({})));
        check(&facts, &[]).await;
    }
}
