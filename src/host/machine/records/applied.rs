//! The record of what a host has last applied: the cluster's settings, and the cluster's keys in its own `config.yaml`.

use host_base::Result;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use host_config::{
    paths::APPLIED_FILE,
    settings::Settings,
    setup::Setup,
    sources::{Sources, set_keys},
    table::{self, Change, Difference, KEYS, Key},
};

use crate::records::Record;

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Applied {
    /// The token of the master's store. A restore changes it, and so begins a new record.
    token: String,
    /// The settings with which the host's units were last seen to work.
    pub settings: Settings,
    /// Other settings with which a unit has started since, as at a boot before the host's turn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Settings>,
    /// Whether a restart has begun, and the units were not yet seen to work.
    pub is_restarting: bool,
    /// Whether the agent refuses the cluster's settings, because they lack the WireGuard that this host uses.
    pub keeps_wireguard: bool,
    /// The last replacement of WireGuard before this host has used it. A backup can have no later one.
    pub wireguard_ended: Option<Timestamp>,
    /// The result of [`published_keys`] at the last `trireme config apply`.
    pub file: Map<String, Value>,
}

impl Applied {
    fn saved(setup: &Setup) -> Option<Self> {
        let saved: Self = Record::public(APPLIED_FILE).find()?;
        (saved.token == setup.cluster.token).then_some(saved)
    }

    /// Without a record, the host's present settings count as applied, and none of its file's keys.
    pub fn read(setup: &Setup) -> Self {
        Self::saved(setup).unwrap_or_else(|| Self {
            token: setup.cluster.token.clone(),
            settings: setup.cluster.settings.clone(),
            ..Self::default()
        })
    }

    /// Records the start of a unit. A host's first start begins the record.
    pub fn begin(setup: &Setup, sources: &Sources) -> Result<()> {
        if Self::saved(setup).is_some() {
            return Self::update(setup, |applied| applied.start_with(&setup.cluster.settings));
        }
        Self { file: published_keys(sources), ..Self::read(setup) }.write()
    }

    fn start_with(&mut self, settings: &Settings) {
        if !needing_restart(&self.settings, settings).is_empty() {
            self.started = Some(settings.clone());
        }
    }

    pub fn update(setup: &Setup, change: impl FnOnce(&mut Self)) -> Result<()> {
        let old = Self::read(setup);
        let mut new = old.clone();
        change(&mut new);
        if new == old { Ok(()) } else { new.write() }
    }

    fn write(&self) -> Result<()> {
        Record::public(APPLIED_FILE).write(self)
    }

    /// The changes to `wanted` that need a restart of this host.
    pub fn pending(&self, wanted: &Settings) -> Vec<Difference> {
        let mut all =
            [&self.settings].into_iter().chain(&self.started).map(|own| needing_restart(own, wanted));
        all.find(|changes| !changes.is_empty()).unwrap_or_default()
    }

    pub fn is_outdated(&self, wanted: &Settings) -> bool {
        self.is_restarting || !self.pending(wanted).is_empty()
    }

    /// The cluster's keys that the operator has edited since. The others may be older than another master's change.
    pub fn edited(&self, sources: &Sources) -> Vec<&'static Key> {
        let now = published_keys(sources);
        KEYS.iter()
            .filter(|key| now.contains_key(key.name) && now.get(key.name) != self.file.get(key.name))
            .collect()
    }
}

fn needing_restart(own: &Settings, wanted: &Settings) -> Vec<Difference> {
    let mut own = own.clone();
    // A host that has missed the last stage of a change still has the other tunnel.
    if own.pod_tunnel == wanted.pod_tunnel && wanted.transition.is_none() {
        own.pod_tunnel = own.standby_tunnel().unwrap_or(own.pod_tunnel);
    }
    let mut all = table::differences(&own, wanted);
    all.retain(|one| matches!(one.key.change, Change::Restart | Change::ByCommand(_)));
    // The store gets the flags of its archive at its start.
    let backup =
        KEYS.iter().find(|key| key.name == "backup" && wanted.scheduled_backups && !own.scheduled_backups);
    all.extend(backup.map(|key| Difference { key, old: table::NONE.into(), new: "the default".into() }));
    all
}

/// The keys of `config.yaml` that a master publishes. An empty list is `null` here, and removes the cluster's values.
pub fn published_keys(sources: &Sources) -> Map<String, Value> {
    let given = set_keys(&sources.options().unwrap_or_default());
    let written: Map<String, Value> = serde_saphyr::from_str(&sources.config).unwrap_or_default();
    let keys = KEYS.iter().filter(|key| key.is_published() && written.contains_key(key.name));
    keys.map(|key| (key.name.into(), given.get(key.name).cloned().unwrap_or_default())).collect()
}

#[cfg(test)]
mod tests {
    use host_config::settings::{Transition, Tunnel};

    use super::*;

    fn file(config: &str) -> Sources {
        Sources { config: config.into() }
    }

    #[test]
    fn a_standby_tunnel_needs_a_restart_once_the_change_has_ended() {
        let transition = Some(Transition::Tunnel(Tunnel::Vxlan));
        let applied =
            Applied { settings: Settings { transition, ..Settings::default() }, ..Applied::default() };
        assert!(!applied.is_outdated(&applied.settings));
        assert!(applied.is_outdated(&Settings::default()));
    }

    #[test]
    fn a_file_does_not_revert_the_change_of_another_master() {
        let applied = Applied { file: published_keys(&file("tls-san: [a]\n")), ..Applied::default() };
        let cluster = Settings { tls_san: vec!["a".into(), "b".into()], ..Settings::default() };
        let changes = |config: &str| -> Vec<String> {
            let wanted =
                table::overlay(&cluster, &file(config).options().unwrap(), applied.edited(&file(config)));
            table::differences(&cluster, &wanted).iter().map(ToString::to_string).collect()
        };
        assert_eq!(changes("tls-san: a\ningress: traefik\n"), ["ingress from none to traefik"]);
        assert_eq!(changes("tls-san: [c]\n"), ["tls-san from a,b to c"]);
        for emptied in ["tls-san: []\n", "tls-san:\n# - a\n", "{\"tls-san\": []}"] {
            assert_eq!(changes(emptied), ["tls-san from a,b to none"]);
        }
        assert_eq!(changes("pod-tunnel: vxlan\nhardening:\n"), [""; 0]);
    }

    #[test]
    fn only_some_settings_need_a_restart() {
        assert!(Applied::default().is_outdated(&Settings { scheduled_backups: true, ..Settings::default() }));
        let is_outdated = |config: &str| {
            Applied::default().is_outdated(&file(config).options().unwrap().apply_to(&Settings::default()))
        };
        assert!(is_outdated("hardening: cis") && is_outdated("pod-failover: 1m"));
        assert!(!is_outdated("tls-san: a\ningress: traefik\nload-balancer-addresses: 10.0.0.9"));
    }

    #[test]
    fn a_host_that_has_booted_with_a_withdrawn_setting_is_outdated() {
        let mut applied = Applied::default();
        applied.start_with(&Settings::default());
        assert!(!applied.is_outdated(&Settings::default()));
        applied.start_with(&Settings { pod_failover_seconds: Some(86_400), ..Settings::default() });
        assert!(applied.is_outdated(&Settings::default()));
    }
}
