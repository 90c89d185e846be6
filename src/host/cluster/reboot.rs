//! A host's part in `trireme reboot`.
//!
//! Invariants:
//! - A request names the boot that is to end, so it reboots a host only once.
//! - A host ends its own cordon, because the command may be interrupted, and does not outlive the reboot of its own host.

mod handover;

use std::path::Path;

use host_base::{Error, Result, error::warn};
use host_config::{components::Host, setup::Setup};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use process::Limit;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::runtime::Handle;

use crate::{api::connect_as_agent, conflicts::machine_ids, nodes};

/// The annotation of a Node with the ID of the boot for whose end it is cordoned.
const ANNOTATION: &str = "trireme.io/reboot";
/// The file by which Debian's and Ubuntu's updates ask for a reboot.
const REQUIRED_FILE: &str = "/run/reboot-required";

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Boot {
    pub id: String,
    pub is_reboot_required: bool,
}

impl Boot {
    pub fn current() -> Self {
        Self { id: machine_ids().boot_id, is_reboot_required: Path::new(REQUIRED_FILE).exists() }
    }
}

/// Reboots this host if it still has that boot. The delay lets the caller report that.
pub fn schedule(setup: &Setup, boot: &str, handle: &Handle) -> Result<()> {
    if Boot::current().id != boot {
        return Ok(());
    }
    warn(handle.block_on(handover::hand_over(setup)));
    let words = ["--quiet", "--on-active=2s", "--timer-property=AccuracySec=100ms", "systemctl", "reboot"];
    process::run("systemd-run", &words, Limit::BRIEF).inspect_err(|_| warn(handover::cancel(setup)))?;
    Ok(())
}

/// Cordons a Node until its next boot. An operator's own cordon stays after that.
pub async fn cordon(client: &Client, name: &str, boot: &str) -> Result<()> {
    let spec = read(client, name).await?.and_then(|node| node.spec);
    if spec.is_none_or(|spec| spec.unschedulable == Some(true)) {
        return Ok(());
    }
    let change = json!({"metadata": {"annotations": {ANNOTATION: boot}}, "spec": {"unschedulable": true}});
    nodes::patch(client, name, change, "cordon").await.map(drop)
}

/// Uncordons this host's Node if it was cordoned for the end of an earlier boot.
pub async fn finish(host: &Host) -> Result<()> {
    uncordon(&connect_as_agent(host).await?, &host.name, |boot| boot != Boot::current().id).await
}

/// Takes back a [`cordon`] whose boot `is_chosen`.
pub async fn uncordon(client: &Client, name: &str, is_chosen: fn(&str) -> bool) -> Result<()> {
    let is_due = |node: &Node| node.annotations().get(ANNOTATION).is_some_and(|boot| is_chosen(boot));
    let Some(node) = read(client, name).await?.filter(is_due) else { return Ok(()) };
    let mut change = json!({"metadata": {"annotations": {ANNOTATION: null}}});
    if is_cordoned(&node) {
        change["spec"] = json!({"unschedulable": null});
    }
    nodes::patch(client, name, change, "uncordon").await.map(drop)
}

/// Takes back every [`cordon`] of a restored cluster. A worker looks at its own only when it starts.
pub async fn uncordon_all(client: &Client) -> Result<()> {
    for name in cordoned(client).await? {
        uncordon(client, &name, |_| true).await?;
    }
    Ok(())
}

/// The names of the Nodes that have a [`cordon`].
pub async fn cordoned(client: &Client) -> Result<Vec<String>> {
    let all = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(Error::api("list nodes"))?;
    Ok(all.iter().filter(|node| is_cordoned(node)).map(ResourceExt::name_any).collect())
}

/// Whether a Node has a [`cordon`]. The annotation outlasts `kubectl uncordon`, but a later cordon has another field manager.
pub fn is_cordoned(node: &Node) -> bool {
    let key = format!("f:{ANNOTATION}");
    let is_operators =
        node.managed_fields().iter().filter_map(|entry| entry.fields_v1.as_ref()).any(|fields| {
            fields.0["f:spec"]["f:unschedulable"].is_object()
                && fields.0["f:metadata"]["f:annotations"][&key].is_null()
        });
    node.annotations().contains_key(ANNOTATION)
        && node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
        && !is_operators
}

async fn read(client: &Client, name: &str) -> Result<Option<Node>> {
    Api::all(client.clone()).get_opt(name).await.map_err(Error::api(format!("read the Node {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operators_later_cordon_is_not_that_of_a_reboot() {
        let check = |unschedulable: bool, fields: &serde_json::Value| {
            let metadata = json!({"annotations": {ANNOTATION: "1"}, "managedFields": [{"fieldsV1": fields}]});
            let node = json!({"metadata": metadata, "spec": {"unschedulable": unschedulable}});
            is_cordoned(&serde_json::from_value(node).unwrap())
        };
        let mut fields = json!({"f:spec": {"f:unschedulable": {}}});
        assert!(!check(true, &fields));
        fields["f:metadata"] = json!({"f:annotations": {"f:trireme.io/reboot": {}}});
        assert!(check(true, &fields) && !check(false, &fields));
    }
}
