//! `trireme join`: a further worker, or the way in for a master.
//!
//! Keeps true: the cluster is believed only when its certificate authority has the hash that was typed; nothing is changed
//! before it has accepted the token.

use std::{net::IpAddr, path::Path};

use admin::Mode;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    cluster::{
        api::{connect, wait},
        ca_transfer::{self, Key},
        conflicts::{self, Newcomer, conditions},
        discovery::{Found, bootstrap, find, try_token, urls},
        info::ClusterInfo,
        skew,
    },
    commands::join_master::{self, Place},
    config::{
        balancer,
        components::{API_PORT, Cluster, Host, Places, Role, kubelet_config, nameless, url},
        setup::Setup,
    },
    machine::{address, containerd, kernel, preflight},
};

/// The flags of `trireme join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinFlags {
    /// Where the cluster's API is, as `trireme init` prints it. Of several addresses the first that answers is asked: the
    /// cluster itself says where its masters are.
    #[arg(value_name = "HOST[:PORT],…")]
    pub addresses: String,
    /// A bootstrap token of the cluster.
    #[arg(long)]
    pub token: String,
    /// The hash of the cluster's certificate authority: `sha256:…`.
    #[arg(long, value_name = "HASH")]
    pub discovery_token_ca_cert_hash: String,
    /// Make it a master, not a worker.
    #[arg(long, visible_alias = "control-plane", requires = "certificate_key")]
    pub master: bool,
    /// For a master: the key to the cluster's authorities, as `trireme token create --master` prints it.
    #[arg(long, value_name = "KEY")]
    pub certificate_key: Option<String>,
    /// This host's name in the cluster instead of its host name.
    #[arg(long)]
    pub name: Option<String>,
    /// The address at which other hosts reach this one, instead of that of the default route.
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
}

/// Adds this host, and waits until it is ready. Returns a text for whoever has typed the command.
pub(crate) fn join(flags: &JoinFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let role = if flags.master { Role::Master } else { Role::Worker };
    let urls = urls(&flags.addresses)?;
    steps.step("checks", |say| preflight::check(role, flags.consent, say))?;
    let (name, address) = (address::name(flags.name.clone())?, address::address(flags.address)?);
    let found = steps.step("the cluster, its authority and the token", |say| {
        handle.block_on(async {
            let found = find(&urls, &flags.token, &flags.discovery_token_ca_cert_hash, say).await?;
            try_token(&found).await?;
            let new = Newcomer { role, name: &name, address };
            conflicts::check(&new, &found.client, &found.nobody, say).await?;
            let masters =
                found.client.apiserver_version().await.map_err(Error::api("ask for the version"))?;
            skew::check(role, serve::version::KUBERNETES, &masters.git_version)?;
            Ok::<_, Error>(found)
        })
    })?;
    let Some(key) = flags.certificate_key.as_deref().filter(|_| flags.master) else {
        return worker(name, address, &found, steps, handle);
    };
    let authorities = steps.step("the cluster's authorities", |_| {
        handle.block_on(ca_transfer::fetch(&found.client, &Key::parse(key)?))
    })?;
    let ClusterInfo { endpoint, virtual_address, masters, .. } = found.info;
    virtual_address.map_or(Ok(()), |_| preflight::balancer(Role::Master))?;
    // Where nobody balances, each master uses its own API server.
    let endpoint = if masters.is_empty() { endpoint } else { url(address, API_PORT) };
    join_master::join(
        Place { name, address, endpoint, virtual_address, masters },
        &authorities,
        steps,
        handle,
    )
}

fn worker(name: String, address: IpAddr, found: &Found, steps: &Steps, handle: &Handle) -> Result<String> {
    let places = Places::standard();
    let Found { info, token, .. } = found;
    let is_unbalanced = !info.masters.is_empty();
    if is_unbalanced {
        preflight::balancer(Role::Worker)?;
    }
    let endpoint = if is_unbalanced { balancer::LOCAL } else { &info.endpoint };
    let cluster = Cluster { joined: true, masters: nameless(&info.masters), ..Cluster::default() };
    let host = Host {
        name: name.clone(),
        address,
        role: Role::Worker,
        node: false,
        runtime: crate::Runtime::default(),
        places: places.clone(),
    };
    // A failure here leaves no kubelet's configuration, which the next try would take for another Kubernetes'.
    steps.step("kernel modules and settings", |_| kernel::prepare())?;
    containerd::prepare(steps)?;
    steps.step("configuration", |_| {
        admin::write(&places.config.join("pki/ca.crt"), &info.authority, Mode::Public)?;
        bootstrap(endpoint, &info.authority, token).write(&places.config.join("bootstrap-kubelet.conf"))?;
        let config = kubelet_config(&cluster, &host, address::resolvers());
        admin::write(&places.kubelet.join("config.yaml"), &config, Mode::Public)
    })?;
    steps.step("start", |_| Setup { cluster, host }.start())?;
    let kubeconfig = places.config.join("kubelet.conf");
    steps.step("node Ready", |say| {
        handle.block_on(wait("this node Ready", "journalctl -u kubelet says more", say, async || {
            is_ready(&kubeconfig, &name).await
        }))
    })?;
    let pressure = handle.block_on(node(&kubeconfig, &name)).ok().flatten().and_then(|node| pressure(&node));
    let pressure = pressure.map(|what| {
        format!(
            "It takes no pods yet: {what}. Make room here, or set other thresholds (evictionHard in \
             /var/lib/kubelet/config.yaml).\n"
        )
    });
    Ok(format!(
        "\nNode {name} has joined the cluster at {}: kubectl get nodes shows it there.\n{}",
        info.addresses(),
        pressure.unwrap_or_default()
    ))
}

pub(crate) async fn is_ready(kubeconfig: &Path, name: &str) -> std::result::Result<(), String> {
    if !kubeconfig.exists() {
        return Err("the kubelet waits for its certificate".into());
    }
    match node(kubeconfig, name).await? {
        Some(node) if conflicts::is_ready(&node) => Ok(()),
        Some(_) => Err("the node is there, and not Ready yet".into()),
        None => Err("the node has not registered yet".into()),
    }
}

async fn node(kubeconfig: &Path, name: &str) -> std::result::Result<Option<Node>, String> {
    let client = connect(kubeconfig).await.map_err(|error| error.to_string())?;
    Api::<Node>::all(client).get_opt(name).await.map_err(|error| error.to_string())
}

/// What keeps pods from a node that is Ready: memory, disk or processes that run short.
fn pressure(node: &Node) -> Option<String> {
    let one = conditions(node).find(|condition| condition.type_.ends_with("Pressure"))?;
    Some(one.message.clone().unwrap_or_else(|| one.type_.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pressure_is_told() {
        let node = |disk: &str| -> Node {
            let ready =
                json!({"type": "Ready", "status": "True", "message": "kubelet is posting ready status"});
            let disk =
                json!({"type": "DiskPressure", "status": disk, "message": "kubelet has disk pressure"});
            serde_json::from_value(json!({"metadata": {}, "status": {"conditions": [disk, ready]}})).unwrap()
        };
        assert!(conflicts::is_ready(&node("True")) && conflicts::is_ready(&node("False")));
        assert_eq!(pressure(&node("True")).as_deref(), Some("kubelet has disk pressure"));
        assert_eq!(pressure(&node("False")), None);
    }
}
