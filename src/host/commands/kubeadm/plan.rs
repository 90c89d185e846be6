//! The settings of the new cluster, derived from the old one, and the findings about its objects. No I/O.

use std::{collections::BTreeMap, net::IpAddr};

use api::Catalog;
use cluster::skew;
use host_base::{Error, Result, manual};
use host_config::{
    components::Role,
    options::Options,
    settings::{NetworkPlugin, Settings, Tunnel},
};
use meta::rules::hosts::MASTER_LABEL;
use meta::{
    Object,
    network::{Family, Ranges},
};
use serde_json::Value;

use super::{
    data::Data,
    flags::{self, APISERVER, CONTROLLERS, PROGRAMS},
    kubeadm_dir::KubeadmDir,
    report::Report,
};
use crate::launch::command_line::{is_inherited, name};

const AUTHENTICATION: &str = "kube-system/extension-apiserver-authentication";
/// Later versions of Kubernetes turn on fields that Trireme does not implement, such as those of partitionable devices.
const LAST_COMPLETE_MINOR: u16 = 35;

/// Everything that is known of the old cluster.
pub(crate) struct OldCluster<'a> {
    folder: &'a KubeadmDir,
    data: &'a Data,
    /// kubeadm's ClusterConfiguration; empty if the cluster has none.
    config: Object,
    nodes: Vec<Object>,
    /// The flags of each program, if they are known.
    flags: BTreeMap<&'static str, Vec<String>>,
}

impl<'a> OldCluster<'a> {
    /// Takes a program's flags from its manifest, or else from its mirror pod.
    pub(crate) fn new(folder: &'a KubeadmDir, data: &'a Data) -> Self {
        let config = data.entry("kube-system/kubeadm-config", "ClusterConfiguration").unwrap_or_default();
        let of_program = |program: &'static str| {
            let mut pods = data.all(&format!("pods/kube-system/{program}-"));
            let mirrored = || {
                pods.find(|pod| pod.label("component") == Some(program))
                    .map(|pod| flags::from_static_pod(&pod))
            };
            Some((program, folder.flags.get(program).cloned().or_else(mirrored)?))
        };
        Self {
            folder,
            data,
            config: serde_saphyr::from_str(&config).unwrap_or_default(),
            nodes: data.all("minions/").collect(),
            flags: PROGRAMS.into_iter().filter_map(of_program).collect(),
        }
    }

    pub(crate) fn flags(&self, program: &str) -> &[String] {
        self.flags.get(program).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn flag(&self, program: &str, flag: &str) -> Option<&str> {
        flags::value(self.flags(program), flag)
    }

    fn configured(&self, path: &str) -> Option<&str> {
        Some(self.config.str_at(path)).filter(|text| !text.is_empty())
    }

    /// Fails if the data name other CAs than those of the pki folder.
    pub(crate) fn check_keys(&self) -> Result<()> {
        let published = [
            ("ca.crt", AUTHENTICATION, "client-ca-file"),
            ("ca.crt", "kube-system/kube-root-ca.crt", "ca.crt"),
            ("front-proxy-ca.crt", AUTHENTICATION, "requestheader-client-ca-file"),
        ];
        for (file, text) in &self.folder.keys {
            let paths = published.iter().filter(|(name, ..)| name == file);
            let bundles: Vec<String> = paths.filter_map(|(_, map, key)| self.data.entry(map, key)).collect();
            let bundle = bundles.join("\n");
            let trusted: Vec<String> = pki::ca_certificates(&bundle).map(|(hash, _)| hash).collect();
            if !trusted.is_empty() && !trusted.contains(&pki::ca_hash(text)?) {
                return Err(Error::Refused(format!(
                    "{} is of another cluster than the data: they do not name its {file} as their CA. Use the pki \
                     folder of a master of the cluster that the data are from",
                    self.folder.pki.display()
                )));
            }
        }
        Ok(())
    }

    /// The address at which kubelets and users reach the API.
    pub(crate) fn endpoint(&self) -> Option<String> {
        let info = self.data.entry("kube-public/cluster-info", "kubeconfig");
        let published = info.and_then(|text| pki::Kubeconfig::parse_cluster(&text)).map(|(url, _)| url);
        self.configured("controlPlaneEndpoint")
            .map(str::to_owned)
            .or(published)
            .or(self.folder.endpoint.clone())
    }

    /// The settings of the new cluster. `has_proxy` says whether a kube-proxy runs on this host.
    pub(crate) fn settings(&self, options: &Options, has_proxy: bool, report: &mut Report) -> Settings {
        let usual = Settings::default();
        let default_range = self.data.get("servicecidrs/kubernetes");
        let services = self
            .flag(APISERVER, "--service-cluster-ip-range")
            .or(self.configured("networking.serviceSubnet"));
        let services = services.or(default_range.list_at("spec.cidrs").first().and_then(Value::as_str));
        let pods = self.flag(CONTROLLERS, "--cluster-cidr").or(self.configured("networking.podSubnet"));
        let certified =
            self.folder.names.iter().find_map(|name| name.strip_prefix("kubernetes.default.svc."));
        let domain =
            self.configured("networking.dnsDomain").or(certified).or(options.cluster_domain.as_deref());
        let mut settings = Settings {
            pod_network: network("pod", pods, report).or(options.pod_network).unwrap_or(usual.pod_network),
            service_network: network("Service", services, report)
                .or(options.service_network)
                .unwrap_or(usual.service_network),
            cluster_domain: domain.map_or(usual.cluster_domain.clone(), str::to_owned),
            scheduled_backups: true,
            inherited_flags: self.inherited(options),
            ..usual
        };
        let is_standard = |name: &str| {
            format!("kubernetes.default.svc.{}.", settings.cluster_domain).starts_with(&format!("{name}."))
                || name == settings.api_address().to_string()
        };
        let names = self.folder.names.iter().filter(|name| !is_standard(name));
        settings.tls_san = names.chain(&options.tls_san).cloned().collect();
        self.check_addresses(&settings, report);
        let mut settings = self.with_network(&settings, options, has_proxy, report);
        settings.declined = options.new_cluster_settings().declined;
        if options.pod_tunnel == Some(Tunnel::Vxlan) {
            report.note("The old nodes can have no tunnel. Once all are converted, run trireme change --pod-tunnel vxlan");
        }
        settings
    }

    /// The flags that all masters must have: the old ones, unless `options` has a flag of the same name.
    fn inherited(&self, options: &Options) -> BTreeMap<String, Vec<String>> {
        let of_program = |program: &str| {
            let given = flags::join_values(options.arguments(program).iter().map(String::as_str));
            let old = self.flags(program).iter().filter(|old| given.iter().all(|new| name(new) != name(old)));
            old.chain(&given).filter(|flag| is_inherited(program, flag)).cloned().collect::<Vec<_>>()
        };
        let mut controllers = of_program(CONTROLLERS);
        let enabled = flags::value(&controllers, "--controllers").unwrap_or("*").to_owned();
        // Trireme's own provider of load balancers would compete with the cluster's.
        if !enabled.contains("service-lb-controller") {
            controllers.retain(|flag| name(flag) != Some("--controllers"));
            controllers.push(format!("--controllers={enabled},-service-lb-controller"));
        }
        if !controllers.iter().any(|flag| name(flag) == Some("--allocate-node-cidrs"))
            && !self.has_node_ranges()
        {
            controllers.push("--allocate-node-cidrs=false".into());
        }
        [(APISERVER.to_owned(), of_program(APISERVER)), (CONTROLLERS.to_owned(), controllers)].into()
    }

    /// Whether every Node has a range for its pods.
    fn has_node_ranges(&self) -> bool {
        self.nodes.iter().all(|node| !node.str_at("spec.podCIDR").is_empty())
    }

    /// Reports an address of a Node's pods or of a Service that is outside its network.
    fn check_addresses(&self, settings: &Settings, report: &mut Report) {
        let services: Vec<Object> = self.data.all("services/specs/").collect();
        for (objects, field, range, option) in [
            (&self.nodes, "spec.podCIDRs", settings.pod_network, "--pod-network"),
            (&services, "spec.clusterIPs", settings.service_network, "--service-network"),
        ] {
            let outside = |object: &Object| {
                let mut addresses = object.list_at(field).iter().filter_map(Value::as_str);
                let stray =
                    addresses.find(|text| match text.split('/').next().map(str::parse::<IpAddr>) {
                        Some(Ok(address @ IpAddr::V4(_))) => !range.contains(address),
                        parsed => matches!(parsed, Some(Ok(_))),
                    })?;
                let why = if stray.contains(':') {
                    "and a takeover supports only IPv4".to_owned()
                } else {
                    format!("outside {range}: give the cluster's only range with {option}")
                };
                Some(format!("The {} {} has the address {stray}, {why}", object.kind(), object.name()))
            };
            report.blockers.extend(objects.iter().find_map(outside));
        }
    }

    /// Leaves the pod network and Services to the programs that provide them now.
    fn with_network(
        &self,
        settings: &Settings,
        options: &Options,
        has_proxy: bool,
        report: &mut Report,
    ) -> Settings {
        let sets: Vec<Object> = self.data.all("daemonsets/").collect();
        let installs_cni = |set: &&Object| {
            let volumes = set.list_at("spec.template.spec.volumes");
            volumes
                .iter()
                .any(|volume| volume["hostPath"]["path"].as_str().is_some_and(|path| path.contains("/cni")))
        };
        let plugin = sets.iter().find(installs_cni).map(Object::name);
        let has_proxy = has_proxy || sets.iter().any(|set| set.name() == "kube-proxy");
        let has_network = plugin.is_some() || !self.has_node_ranges();
        // The settings have these names already, with those of the old certificate.
        let options = Options { tls_san: Vec::new(), ..options.clone() };
        let settings = options.apply_to(&Settings {
            network_plugin: if has_network { NetworkPlugin::None } else { NetworkPlugin::Trireme },
            service_proxy: !has_proxy && !has_network,
            ..settings.clone()
        });
        match (settings.network_plugin, plugin) {
            (NetworkPlugin::None, _) => report.note(format!(
                "The pod network stays with your plug-in{}, also on hosts that join; Trireme's is off",
                plugin.map(|name| format!(" (the DaemonSet {name})")).unwrap_or_default()
            )),
            (NetworkPlugin::Trireme, None) => report.note(
                "No DaemonSet installs a network plug-in, so Trireme's hosts use Trireme's pod network. The old nodes \
                 need routes to the pods of hosts that join. --network-plugin none turns this off",
            ),
            (NetworkPlugin::Trireme, Some(name)) => report.blocker(format!(
                "Trireme's pod network cannot run beside the DaemonSet {name}: remove the option network-plugin"
            )),
        }
        match (settings.service_proxy, has_proxy) {
            (false, true) => report.note("Services stay with the cluster's kube-proxy; Trireme's is off"),
            (false, false) => {
                report.note("No kube-proxy was found, so Services are left to your network plug-in")
            }
            (true, false) => report.note("No kube-proxy was found, so Trireme's runs on Trireme's hosts"),
            (true, true) => report.blocker(
                "Trireme's kube-proxy cannot run beside the cluster's: remove the option service-proxy",
            ),
        }
        settings
    }

    /// Reports the objects and versions that will behave differently.
    pub(crate) fn findings(&self, settings: &Settings, report: &mut Report) {
        if !self.flags.contains_key(APISERVER) {
            report.note(
                "The old API server's flags are unknown, because it has no manifest and no mirror pod. Give those that \
                 matter with --kube-apiserver-arg, above all its --service-account-issuer",
            );
        }
        if self
            .folder
            .keys
            .iter()
            .any(|(file, text)| *file == "sa.pub" && text.matches("-----BEGIN").count() > 1)
        {
            report.unsupported(
                "former-token-keys",
                "sa.pub has several keys, and only tokens of the first stay valid",
            );
        }
        let dns = settings.dns_address().to_string();
        report.note(match self.data.get("services/specs/kube-system/kube-dns").str_at("spec.clusterIP") {
            "" => "The cluster has no Service kube-dns, and Trireme installs no DNS".into(),
            address if address == dns => "Cluster DNS (CoreDNS) stays; Trireme's is not installed".into(),
            address => format!(
                "Cluster DNS stays at {address}, not {dns}: set clusterDNS in /var/lib/kubelet/config.yaml on hosts that join"
            ),
        });
        let is_on =
            |prefix: &str| Catalog::builtin().iter().any(|one| one.prefix == prefix && one.default_on);
        for resource in Catalog::builtin().iter().filter(|one| one.is_storage() && !is_on(&one.prefix)) {
            if self.data.all(&format!("{}/", resource.prefix)).next().is_some() {
                report.note(format!(
                    "The {} are imported, but are served only with --runtime-config={}=true",
                    resource.plural,
                    resource.group_version()
                ));
            }
        }
        if self.data.all("servicecidrs/").nth(1).is_some() {
            report.note("New Services get no addresses from the additional ServiceCIDRs");
        }
        if self.nodes.iter().filter(|node| node.label(MASTER_LABEL).is_some()).count() > 1 {
            report.note(
                "The kubelets of the other old masters may name their own API server, which is stopped: set the server \
                 in their /etc/kubernetes/kubelet.conf to the endpoint, and restart them",
            );
        }
        self.check_versions(report);
    }

    fn check_versions(&self, report: &mut Report) {
        let ours = serve::version::KUBERNETES;
        let is_newer = |version: &&str| serve::version::minor_of(version) > serve::version::minor_of(ours);
        let kubelets =
            || self.nodes.iter().map(|node| (node.name(), node.str_at("status.nodeInfo.kubeletVersion")));
        let versions =
            self.configured("kubernetesVersion").into_iter().chain(kubelets().map(|(_, version)| version));
        let newest = versions.max_by_key(|version| serve::version::minor_of(version));
        if let Some(version) = newest
            && serve::version::minor_of(version) > Some(LAST_COMPLETE_MINOR)
            && !is_newer(&version)
        {
            report.note(format!(
                "The cluster runs Kubernetes {version}. Check that it uses none of the features that {} lists as \
                 missing: their fields are imported, but have no effect",
                manual::page("compatibility.md")
            ));
        }
        if let Some(version) = newest.filter(is_newer) {
            report.unsupported(
                "newer-fields",
                &format!("The cluster runs Kubernetes {version}, whose new fields {ours} drops"),
            );
        } else if let Some((node, version)) = kubelets()
            .find(|(_, version)| !version.is_empty() && skew::check(Role::Worker, version, ours).is_err())
        {
            report.note(format!("The kubelet of {node} is {version}, more than three minor versions older than {ours}: upgrade it"));
        }
    }
}

/// Parses a network of the old cluster, and reports one that Trireme cannot use.
fn network(of: &str, text: Option<&str>, report: &mut Report) -> Option<Ranges> {
    let text = text?;
    if Family::V4.network(text).is_none() {
        report.blocker(format!("The {of} network is {text}, and a takeover supports only one IPv4 range"));
    }
    text.split(',').find_map(|range| Family::V4.network(range)).map(|range| range.trunc().into())
}
