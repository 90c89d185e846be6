//! The ConfigMap `kube-system/trireme-defaults`, in which the masters agree on who gives an upgraded cluster the safe
//! defaults, and keep the reason of a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use host_base::Result;
use host_config::{change::Plan, components::Cluster, settings::SafeDefault, setup::Setup};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{api::within_timeout, change_plan, info::ClusterInfo, nodes, records};

const NAME: &str = "trireme-defaults";
const KEY: &str = "record";
/// The time for which a hold lasts without a renewal. The API of a single master pauses while that restarts.
pub const HOLD_DURATION: Duration = Duration::from_secs(60);

/// The safe defaults that the cluster has yet to get, as the master with this setup sees it.
pub async fn lacking(client: &Client, setup: &Setup) -> Result<BTreeSet<SafeDefault>> {
    let settings = within_timeout(ClusterInfo::get(client)).await?.settings.unwrap_or_default();
    let plan = within_timeout(change_plan::read(client)).await?;
    Ok(lacking_with(&Cluster { settings, ..setup.cluster.clone() }, plan.as_ref()))
}

/// In the last stage of a change, the settings have WireGuard alone before the hosts do.
pub fn lacking_with(cluster: &Cluster, plan: Option<&Plan>) -> BTreeSet<SafeDefault> {
    let mut lacking = cluster.settings.lacking_defaults();
    lacking.extend(plan.is_some_and(Plan::encrypts).then_some(SafeDefault::Wireguard));
    lacking.extend((!cluster.encrypts_secrets).then_some(SafeDefault::Encryption));
    &lacking - &cluster.settings.declined
}

/// The Nodes that keep the cluster from getting a default. Those of kubeadm cannot have the tunnel, and the other defaults do
/// not need them.
pub fn blocking_nodes(default: SafeDefault, all: &[Node]) -> Vec<String> {
    let is_blocking = |node: &&Node| {
        let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
        default == SafeDefault::Wireguard && info.is_some_and(|info| nodes::is_foreign(&info.kubelet_version))
    };
    all.iter().filter(is_blocking).map(ResourceExt::name_any).collect()
}

/// Those of the `lacking` defaults that no Node blocks.
pub async fn unblocked(client: &Client, mut lacking: BTreeSet<SafeDefault>) -> Result<BTreeSet<SafeDefault>> {
    let all = within_timeout(nodes::list(client)).await?;
    lacking.retain(|default| blocking_nodes(*default, &all).is_empty());
    Ok(lacking)
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Record {
    /// The master whose command restarts the hosts, and the end of its hold.
    hold: Option<(String, Timestamp)>,
    /// Why the last attempt has failed. The masters do not repeat it by themselves, because it restarts all hosts.
    pub failure: Option<String>,
}

impl Record {
    fn parse(data: &BTreeMap<String, String>) -> Self {
        data.get(KEY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub async fn read(client: &Client) -> Result<Self> {
        Ok(Self::parse(&within_timeout(records::read(client, NAME)).await?))
    }

    /// Changes the record, and returns the result.
    pub async fn update(client: &Client, mut change: impl FnMut(&mut Self)) -> Result<Self> {
        let mut record = Self::default();
        let write = |data: &mut BTreeMap<String, String>| {
            record = Self::parse(data);
            change(&mut record);
            data.insert(KEY.into(), json!(record).to_string());
        };
        within_timeout(records::update(client, NAME, write)).await?;
        Ok(record)
    }

    pub fn holder(&self, now: Timestamp) -> Option<&str> {
        self.hold.as_ref().filter(|(_, end)| *end > now).map(|(name, _)| name.as_str())
    }

    /// Takes or renews the hold, unless another master has it.
    pub fn take(&mut self, name: &str, now: Timestamp) {
        if self.holder(now).is_none_or(|holder| holder == name) {
            self.hold = Some((name.into(), now + HOLD_DURATION));
        }
    }

    pub fn release(&mut self, name: &str) {
        self.hold.take_if(|(holder, _)| holder == name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_lacks_from_a_missing_file_to_the_last_rewritten_secret() {
        for (has_file, settings, expect) in [
            (true, "{}", false),
            (false, "{}", true),
            (false, r#"{"declined": ["encryption"]}"#, false),
            (true, r#"{"encryption": "accept"}"#, true),
            (true, r#"{"encryption": "use"}"#, true),
            (true, r#"{"encryption": "done"}"#, false),
            (false, r#"{"encryption": "done"}"#, true),
        ] {
            let cluster = Cluster {
                encrypts_secrets: has_file,
                settings: serde_json::from_str(settings).unwrap(),
                ..Cluster::default()
            };
            let lacks = lacking_with(&cluster, None).contains(&SafeDefault::Encryption);
            assert_eq!(lacks, expect, "{has_file} {settings}");
        }
    }

    #[test]
    fn one_master_has_the_hold_until_it_releases_it_or_falls_silent() {
        let at = |seconds| Timestamp::UNIX_EPOCH + Duration::from_secs(seconds);
        let mut record = Record::default();
        for (name, seconds, expect) in
            [("m1", 0, "m1"), ("m2", 1, "m1"), ("m1", 50, "m1"), ("m2", 100, "m1"), ("m2", 111, "m2")]
        {
            record.take(name, at(seconds));
            assert_eq!(record.holder(at(seconds)), Some(expect), "{name} at {seconds}");
        }
        record.release("m1");
        assert_eq!(record.holder(at(112)), Some("m2"));
        record.release("m2");
        assert_eq!(record.holder(at(112)), None);
    }
}
