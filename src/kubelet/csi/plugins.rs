//! Plugin registration: watches `plugins_registry` for the sockets that node-driver-registrar creates.
//!
//! Invariants:
//! - A recreated socket is a new plugin, and removing a socket deregisters its driver.
//! - A plugin that hangs or is rejected does not delay the others.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use super::{
    Csi, Driver, INITIAL_BACKOFF, MAX_BACKOFF,
    driver::with_timeout,
    proto::NodeGetInfoResponse,
    registration::{InfoRequest, PluginInfo, RegistrationStatus, registration_client::RegistrationClient},
};
use crate::{Error, error::Result, os::socket};

/// The registration directory, below the kubelet's root directory.
const REGISTRY_DIR: &str = "plugins_registry";
/// Polling interval of the directory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum depth of a socket in the directory.
const MAX_DEPTH: usize = 3;
/// Timeout of a call to the registration service.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest backoff of a plugin that was rejected, as opposed to unreachable.
const MAX_REJECTED_BACKOFF: Duration = Duration::from_secs(122);
/// How long a registration is retried while the API server is unreachable.
const API_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Publishes the node's drivers to the cluster.
#[async_trait]
pub trait Announce: Send + Sync + 'static {
    /// Publishes a driver with its node info, or removes it if `info` is `None`.
    async fn announce(&self, driver: &str, info: Option<&NodeGetInfoResponse>) -> Result<()>;
}

/// Device, inode and ctime, which distinguish successive sockets at the same path.
type SocketId = (u64, u64, i64, i64);

/// Registers and deregisters plugins until dropped.
pub async fn watch(csi: Arc<Csi>, announce: Arc<dyn Announce>) {
    let folder = csi.root.join(REGISTRY_DIR);
    if let Err(error) = fs::create_dir_all(&folder) {
        tracing::error!(folder = %folder.display(), %error, "cannot create the plugin registration directory");
    }
    let registry = Arc::new(Registry { csi, announce, announcing: tokio::sync::Mutex::default() });
    let mut known: BTreeMap<PathBuf, (SocketId, AbortHandle)> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let mut found = BTreeMap::new();
        find(&folder, MAX_DEPTH, &mut found);
        let gone = known.extract_if(.., |path, (identity, _)| found.get(path) != Some(identity));
        let mut before: BTreeMap<PathBuf, AbortHandle> = gone.map(|(path, (_, task))| (path, task)).collect();
        for (path, identity) in found {
            known.entry(path).or_insert_with_key(|path| {
                (identity, tasks.spawn(registry.clone().add(path.clone(), before.remove(path))))
            });
        }
        for (path, task) in before {
            let registry = registry.clone();
            tasks.spawn(async move { registry.remove(&path, &task).await });
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn find(folder: &Path, depth: usize, found: &mut BTreeMap<PathBuf, SocketId>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() && depth > 0 && !is_hidden {
            find(&path, depth - 1, found);
        } else if metadata.file_type().is_socket() && !is_hidden {
            let identity = (metadata.dev(), metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
            found.insert(path, identity);
        }
    }
}

struct Registry {
    csi: Arc<Csi>,
    announce: Arc<dyn Announce>,
    /// Serializes announcements. Each one reads the current state under this lock, so the last one is correct.
    announcing: tokio::sync::Mutex<()>,
}

impl Registry {
    /// Registers a plugin, retrying without limit. `before` is the task of the previous socket at this path.
    async fn add(self: Arc<Self>, path: PathBuf, before: Option<AbortHandle>) {
        if let Some(before) = before {
            self.remove(&path, &before).await;
        }
        let mut delay = INITIAL_BACKOFF;
        while let Err(error) = self.register(&path).await {
            tracing::warn!(socket = %path.display(), error = error.chain(), "RegisterPlugin failed, trying again");
            tokio::time::sleep(delay).await;
            let is_rejected = matches!(error, Error::Volume(_));
            delay = (delay * 2).min(if is_rejected { MAX_REJECTED_BACKOFF } else { MAX_BACKOFF });
        }
    }

    async fn register(&self, path: &Path) -> Result<()> {
        let mut plugin = RegistrationClient::new(socket::channel(path));
        let info = with_timeout(TIMEOUT, "plugin", "GetInfo", plugin.get_info(InfoRequest {})).await?;
        let result = self.admit(path, &info).await;
        let error = result.as_ref().err().map(Error::chain).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: result.is_ok(), error };
        let published = plugin.notify_registration_status(status);
        let published = with_timeout(TIMEOUT, &info.name, "NotifyRegistrationStatus", published).await;
        result.and(published.map(drop))
    }

    async fn admit(&self, path: &Path, info: &PluginInfo) -> Result<()> {
        check(info, path).map_err(Error::Volume)?;
        let endpoint = if info.endpoint.is_empty() { path } else { Path::new(&info.endpoint) };
        let driver = Driver::connect(&info.name, endpoint, self.csi.limit).await?;
        self.csi.register(path, Arc::new(driver));
        let begun = Instant::now();
        let mut published = self.publish(&info.name).await;
        // Rejecting the plugin would make it restart, so keep retrying during a short outage of the API
        // server.
        while matches!(published, Err(Error::Api { .. })) && begun.elapsed() < API_OUTAGE_TIMEOUT {
            tokio::time::sleep(INITIAL_BACKOFF).await;
            published = self.publish(&info.name).await;
        }
        match &published {
            Ok(()) => {
                tracing::info!(driver = info.name, endpoint = %endpoint.display(), "CSI driver registered")
            }
            Err(_) => drop(self.csi.deregister(path)),
        }
        published
    }

    async fn remove(&self, path: &Path, task: &AbortHandle) {
        task.abort();
        while !task.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let Some(name) = self.csi.deregister(path) else { return };
        tracing::info!(driver = name, "CSI driver deregistered");
        let mut delay = INITIAL_BACKOFF;
        while let Err(error) = self.publish(&name).await {
            tracing::warn!(
                driver = name,
                error = error.chain(),
                "cannot remove the driver from the CSINode, trying again"
            );
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_BACKOFF);
        }
    }

    async fn publish(&self, name: &str) -> Result<()> {
        let _turn = self.announcing.lock().await;
        let driver = self.csi.registered_driver(name);
        self.announce.announce(name, driver.as_ref().map(|driver| &driver.info)).await
    }
}

/// Validates the plugin's type, name and versions.
fn check(info: &PluginInfo, path: &Path) -> std::result::Result<(), String> {
    let PluginInfo { r#type: kind, name, supported_versions: versions, .. } = info;
    if kind != "CSIPlugin" {
        return Err(format!("no handler registered for plugin type: {kind} at socket {}", path.display()));
    }
    if name.is_empty() || name.len() > 63 || name.contains(['/', '\0']) || name.starts_with('.') {
        return Err(format!("CSI driver name {name:?} is invalid"));
    }
    let is_ours = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if versions.iter().any(is_ours) {
        Ok(())
    } else {
        Err(format!(
            "none of the versions specified {versions:?} of CSI driver {name} are supported: version 1 is needed"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_are_validated() {
        let check = |kind: &str, name: &str, versions: &[&str], expect: Option<&str>| {
            let versions = versions.iter().map(|one| (*one).to_owned()).collect();
            let info = PluginInfo {
                r#type: kind.into(),
                name: name.into(),
                endpoint: String::new(),
                supported_versions: versions,
            };
            let refused = check(&info, Path::new("/r/x.sock")).err();
            let is_right = match (&refused, expect) {
                (Some(text), Some(part)) => text.contains(part),
                (text, part) => text.is_none() && part.is_none(),
            };
            assert!(is_right, "{kind} {name}: {refused:?}, not {expect:?}");
        };
        check("CSIPlugin", "d.example.com", &["1.0.0"], None);
        check("CSIPlugin", "d", &["0.3.0", "v1.11.0"], None);
        check("CSIPlugin", "d", &["0.3.0"], Some("[\"0.3.0\"]"));
        check("DRAPlugin", "d", &["v1"], Some("plugin type: DRAPlugin at socket /r/x.sock"));
        check("CSIPlugin", "../d", &["1.0.0"], Some("invalid"));
    }
}
