//! The configuration file's format: KubeSchedulerConfiguration of kubescheduler.config.k8s.io/v1.
//!
//! A field that upstream does not have is an error. Other modules validate the values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};
use serve::flags::{ConfigError, invalid};

const VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

/// The whole file. Upstream fields that have no effect here are private, and checked by [`File::check_effect`].
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct File {
    api_version: String,
    kind: String,
    pub(crate) leader_election: ElectionFile,
    pub(crate) client_connection: ConnectionFile,
    pub(crate) percentage_of_nodes_to_score: Option<i64>,
    pub(crate) pod_initial_backoff_seconds: Option<u64>,
    pub(crate) pod_max_backoff_seconds: Option<u64>,
    pub(crate) profiles: Vec<ProfileFile>,
    pub(crate) extenders: Vec<ExtenderFile>,
    parallelism: Value,
    enable_profiling: Value,
    enable_contention_profiling: Value,
    delay_cache_until_active: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ElectionFile {
    pub(crate) leader_elect: Option<bool>,
    pub(crate) lease_duration: Option<String>,
    pub(crate) renew_deadline: Option<String>,
    pub(crate) retry_period: Option<String>,
    pub(crate) resource_name: Option<String>,
    pub(crate) resource_namespace: Option<String>,
    resource_lock: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ConnectionFile {
    pub(crate) kubeconfig: Option<PathBuf>,
    accept_content_types: Value,
    content_type: Value,
    qps: Value,
    burst: Value,
}

/// One entry of `profiles`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ProfileFile {
    pub(crate) scheduler_name: Option<String>,
    pub(crate) percentage_of_nodes_to_score: Option<i64>,
    pub(crate) plugins: BTreeMap<ExtensionPoint, PluginSet>,
    pub(crate) plugin_config: Vec<PluginConfig>,
}

/// The extension points, as keys of `plugins`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ExtensionPoint {
    PreEnqueue,
    QueueSort,
    PreFilter,
    Filter,
    PostFilter,
    PreScore,
    Score,
    Reserve,
    Permit,
    PreBind,
    Bind,
    PostBind,
    /// Every extension point that a plug-in implements.
    MultiPoint,
}

impl ExtensionPoint {
    /// The extension point's name in the file.
    pub(crate) fn name(self) -> String {
        let name = format!("{self:?}");
        name[..1].to_lowercase() + &name[1..]
    }
}

/// The plug-ins enabled and disabled at one extension point.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PluginSet {
    pub(crate) enabled: Vec<PluginFile>,
    pub(crate) disabled: Vec<PluginFile>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PluginFile {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) weight: i64,
}

/// One entry of `pluginConfig`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PluginConfig {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) args: Value,
}

/// One entry of `extenders`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ExtenderFile {
    pub(crate) url_prefix: String,
    pub(crate) filter_verb: String,
    pub(crate) prioritize_verb: String,
    pub(crate) preempt_verb: String,
    pub(crate) bind_verb: String,
    pub(crate) weight: i64,
    #[serde(rename = "enableHTTPS")]
    pub(crate) enable_https: bool,
    pub(crate) tls_config: Option<TlsFile>,
    pub(crate) http_timeout: Option<String>,
    pub(crate) node_cache_capable: bool,
    pub(crate) managed_resources: Vec<ManagedResource>,
    pub(crate) ignorable: bool,
}

/// An extender's `tlsConfig`. The `*_data` fields are base64-encoded PEM and override the `*_file` fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct TlsFile {
    pub(crate) insecure: bool,
    pub(crate) server_name: String,
    pub(crate) cert_file: String,
    pub(crate) key_file: String,
    pub(crate) ca_file: String,
    pub(crate) cert_data: String,
    pub(crate) key_data: String,
    pub(crate) ca_data: String,
}

/// An extended resource that an extender manages.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct ManagedResource {
    pub(crate) name: String,
    pub(crate) ignored_by_scheduler: bool,
}

impl File {
    /// Fails if a field without effect has neither upstream's default nor the value that describes this scheduler.
    pub(crate) fn check_effect(&self) -> Result<(), String> {
        let connection = &self.client_connection;
        let media_types = json!(["", "application/json", "application/vnd.kubernetes.protobuf"]);
        let fields = [
            ("parallelism", &self.parallelism, json!([16])),
            ("enableProfiling", &self.enable_profiling, json!([true, false])),
            ("enableContentionProfiling", &self.enable_contention_profiling, json!([true, false])),
            ("delayCacheUntilActive", &self.delay_cache_until_active, json!([false])),
            ("leaderElection.resourceLock", &self.leader_election.resource_lock, json!(["", "leases"])),
            ("clientConnection.acceptContentTypes", &connection.accept_content_types, media_types.clone()),
            ("clientConnection.contentType", &connection.content_type, media_types),
            ("clientConnection.qps", &connection.qps, json!([50, 50.0, 0, -1])),
            ("clientConnection.burst", &connection.burst, json!([100, 0])),
        ];
        let asking = fields.iter().filter(|(_, value, accepted)| {
            !value.is_null() && !accepted.as_array().is_some_and(|all| all.contains(value))
        });
        let names: Vec<&str> = asking.map(|(name, ..)| *name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(format!("--config: these settings have no effect, so remove them: {}", names.join(", ")))
    }

    /// Reads the file, if there is one.
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, ConfigError> {
        let file: Self = serve::flags::file(path)?;
        match path {
            Some(path) if file.api_version != VERSION || file.kind != KIND => Err(invalid(
                &format!("{} is not usable", path.display()),
                &format!(
                    "no kind {:?} is registered for version {:?}: expected {KIND} of {VERSION}",
                    file.kind, file.api_version
                ),
            )),
            _ => Ok(file),
        }
    }
}
