//! The PodSecurityConfiguration: the policy of namespaces without labels, and the exemptions.

use std::{collections::BTreeMap, sync::OnceLock};

use serde::{Deserialize, Deserializer, de::Error};

use super::policy::{Level, LevelVersion, Policy, Version};
use crate::server::Server;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    #[serde(deserialize_with = "policy")]
    pub(super) defaults: Policy,
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Exemptions {
    namespaces: Option<Vec<String>>,
    usernames: Option<Vec<String>>,
    runtime_classes: Option<Vec<String>>,
}

/// Reads `defaults`, whose keys are those of a namespace's labels without their prefix.
fn policy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Policy, D::Error> {
    let mut all = BTreeMap::<String, Option<String>>::deserialize(deserializer)?;
    let mut take = |key: &str, usual: &str| {
        all.remove(key).flatten().filter(|text| !text.is_empty()).unwrap_or(usual.into())
    };
    let mut mode = |mode: &str| {
        let wrong = |why: &str| D::Error::custom(format!("defaults.{mode}{why}"));
        let level = Level::parse(&take(mode, "privileged"))
            .ok_or_else(|| wrong(" must be privileged, baseline or restricted"))?;
        let version = Version::parse(&take(&format!("{mode}-version"), "latest"));
        Ok(LevelVersion { level, version: version.ok_or_else(|| wrong("-version must be latest or v1.x"))? })
    };
    let policy = Policy { enforce: mode("enforce")?, warn: mode("warn")?, audit: mode("audit")? };
    all.keys()
        .next()
        .map_or(Ok(policy), |key| Err(D::Error::custom(format!("unknown field `defaults.{key}`"))))
}

impl Settings {
    pub(super) fn of(server: &Server) -> &Self {
        server.extension::<OnceLock<Self>>().get_or_init(Self::default)
    }

    /// The reason why a pod is not checked, as audit events name it.
    pub(super) fn exemption(&self, namespace: &str, user: &str, runtime_class: &str) -> Option<&'static str> {
        let Exemptions { namespaces, usernames, runtime_classes } = &self.exemptions;
        let all = [
            ("namespace", namespaces, namespace),
            ("user", usernames, user),
            ("runtimeClass", runtime_classes, runtime_class),
        ];
        let is_listed = |list: &Option<Vec<String>>, name: &str| {
            !name.is_empty() && list.iter().flatten().any(|one| one == name)
        };
        all.into_iter().find_map(|(reason, list, name)| is_listed(list, name).then_some(reason))
    }
}
