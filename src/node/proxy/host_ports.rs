//! Restores the rules for pods' `hostPort`s after the ruleset was flushed, and reports those that the host needs.
//!
//! The CNI plugin `portmap` creates these rules once, when the container runtime sets up a pod's network. The
//! runtime's CNI library caches the arguments and the result of that call in a file, and this module repeats
//! the call from that file; `portmap` is idempotent. This works with every network plugin that uses `portmap`
//! for hostPorts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use client::Recorder;
use k8s_openapi::api::core::v1::ObjectReference;
use meta::network::{CNI_PLUGINS, CNI_RESULTS, PACKAGED_CNI_PLUGINS};
use process::{Limit, Program};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use crate::frontends::{Frontend, Protocol};
use crate::refusals::Reported;
use crate::{Error, Hosts, exec};

/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The time that a runtime may take between deleting a pod's hostPort rules and deleting its interface.
const TEARDOWN_DELAY: Duration = Duration::from_secs(1);

/// A cache file of the CNI library.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CniCacheEntry {
    container_id: String,
    if_name: String,
    /// The network's configuration list, in base64.
    config: String,
    capability_args: Value,
    cni_args: Option<Vec<(String, String)>>,
    result: Value,
}

/// The call of `portmap` for one pod.
#[derive(Debug, PartialEq, Eq)]
struct PortmapCall {
    container: String,
    interface: String,
    namespace: String,
    /// The pod's interfaces on the host's side.
    host_interfaces: Vec<String>,
    input: Value,
    /// The runtime's arguments, which name the pod.
    arguments: Vec<(String, String)>,
}

impl PortmapCall {
    /// The call that a record describes; `None` for a pod without hostPorts.
    fn read(record: &[u8]) -> Option<Self> {
        let record: CniCacheEntry = serde_json::from_slice(record).ok()?;
        let ports = record.capability_args["portMappings"].as_array().filter(|ports| !ports.is_empty())?;
        let list = base64::engine::general_purpose::STANDARD.decode(&record.config).ok()?;
        let list: Value = serde_json::from_slice(&list).ok()?;
        let mut input =
            list["plugins"].as_array()?.iter().find(|plugin| plugin["type"] == "portmap")?.clone();
        input["name"] = list["name"].clone();
        input["cniVersion"] = list["cniVersion"].clone();
        input["runtimeConfig"] = json!({"portMappings": ports});
        input["prevResult"] = record.result.clone();
        let interfaces = record.result["interfaces"].as_array()?;
        let on_host = interfaces.iter().filter(|interface| interface["sandbox"].is_null());
        Some(Self {
            container: record.container_id,
            interface: record.if_name,
            namespace: interfaces.iter().find_map(|interface| interface["sandbox"].as_str())?.to_owned(),
            host_interfaces: on_host.filter_map(|one| Some(one["name"].as_str()?.to_owned())).collect(),
            input,
            arguments: record.cni_args.unwrap_or_default(),
        })
    }

    /// Whether the pod's network still exists on this host. Cache files outlive a reboot.
    fn is_current(&self) -> bool {
        let exists = |name: &String| nix::net::if_::if_nametoindex(name.as_str()).is_ok();
        !self.host_interfaces.is_empty() && self.host_interfaces.iter().all(exists)
    }

    /// The pod and the message, if one of its ports is the host's own.
    fn refusal(&self, hosts: &Hosts) -> Option<(ObjectReference, String)> {
        let message = self.input["runtimeConfig"]["portMappings"].as_array()?.iter().find_map(|mapping| {
            // The runtimes differ in the case of these names.
            let field =
                |name: &str| mapping.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            let protocol = Protocol::named(field("protocol")?.1.as_str()?)?;
            let port = field("hostPort")?.1.as_u64()?.try_into().ok()?;
            hosts.refusal(Frontend { address: None, protocol, port })
        })?;
        let argument =
            |name: &str| self.arguments.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
        let pod = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Pod".into()),
            namespace: argument("K8S_POD_NAMESPACE"),
            name: Some(argument("K8S_POD_NAME")?),
            uid: argument("K8S_POD_UID"),
            ..ObjectReference::default()
        };
        Some((pod, message))
    }

    async fn run(&self, verb: &str) -> Result<(), Error> {
        let portmap = |folder| Path::new(folder).join("portmap");
        let plugin =
            [CNI_PLUGINS].into_iter().chain(PACKAGED_CNI_PLUGINS).map(portmap).find(|path| path.exists());
        let plugin = &plugin.unwrap_or_else(|| portmap(CNI_PLUGINS));
        let portmap = Program::new(plugin, Limit::BRIEF).input(self.input.to_string()).with(|command| {
            command.env("CNI_COMMAND", verb).env("CNI_PATH", plugin.with_file_name(""));
            command.env("CNI_CONTAINERID", &self.container).env("CNI_IFNAME", &self.interface);
            command.env("CNI_NETNS", &self.namespace)
        });
        exec::run(portmap, "containernetworking-plugins").await.map(drop)
    }
}

/// Restores the rules after every notification, until dropped.
pub(crate) async fn restore_loop(flushed: &Notify) {
    loop {
        flushed.notified().await;
        let mut reported = false;
        while let Err(error) = restore().await {
            if !std::mem::replace(&mut reported, true) {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot restore the rules for hostPorts, trying again");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Records an Event for each pod whose hostPort gets no traffic, until dropped.
pub(crate) async fn report_loop(hosts: watch::Receiver<Hosts>, recorder: &Recorder, period: Duration) {
    let mut reported = Reported::default();
    loop {
        tokio::time::sleep(period).await;
        let calls = tokio::task::spawn_blocking(current_calls).await.unwrap_or_default();
        reported.update(recorder, calls.iter().filter_map(|call| call.refusal(&hosts.borrow())));
    }
}

async fn restore() -> Result<(), Error> {
    let calls = tokio::task::spawn_blocking(current_calls).await.unwrap_or_default();
    let mut outcome = Ok(());
    for call in &calls {
        outcome = outcome.and(call.run("ADD").await);
    }
    // Remove the rules of pods that were deleted meanwhile: they would block the port for the next pod.
    tokio::time::sleep(TEARDOWN_DELAY).await;
    for call in calls.iter().filter(|call| !call.is_current()) {
        outcome = outcome.and(call.run("DEL").await);
    }
    outcome
}

fn current_calls() -> Vec<PortmapCall> {
    let entries = CNI_RESULTS.iter().filter_map(|directory| std::fs::read_dir(directory).ok()).flatten();
    let read = |file: PathBuf| PortmapCall::read(&std::fs::read(file).ok()?);
    entries.filter_map(|entry| read(entry.ok()?.path())).filter(PortmapCall::is_current).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(plugin: &str, arguments: &Value) -> Option<PortmapCall> {
        let list = json!({"cniVersion": "0.4.0", "name": "trireme",
            "plugins": [{"type": "bridge"}, {"type": plugin, "snat": true}]});
        let record = json!({"kind": "cniCacheV1", "containerId": "abc", "ifName": "eth0", "result": result(),
            "config": base64::engine::general_purpose::STANDARD.encode(list.to_string()),
            "capabilityArgs": arguments});
        PortmapCall::read(record.to_string().as_bytes())
    }

    fn result() -> Value {
        json!({"interfaces": [{"name": "lo"}, {"name": "vethdeleted"}, {"name": "eth0", "sandbox": "/run/netns/a"}],
            "ips": [{"address": "10.244.1.2/24", "interface": 2}]})
    }

    #[test]
    fn the_portmap_call_is_rebuilt_from_the_cni_cache() {
        let ports = json!({"portMappings": [{"HostPort": 80, "ContainerPort": 8080, "Protocol": "tcp"}]});
        let mut call = read("portmap", &ports).unwrap();
        let input = json!({"type": "portmap", "snat": true, "name": "trireme", "cniVersion": "0.4.0",
            "runtimeConfig": ports, "prevResult": result()});
        assert_eq!((&call.input, call.namespace.as_str()), (&input, "/run/netns/a"));
        assert!(!call.is_current());
        call.host_interfaces.pop();
        assert!(call.is_current());
        assert_eq!(read("tuning", &ports), None);
        assert_eq!(read("portmap", &json!({"dns": {}})), None);
        assert_eq!(PortmapCall::read(b"{\"kind\": \"cni"), None);
    }
}
