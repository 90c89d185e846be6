//! The registration of CSI drivers, whose sockets node-driver-registrar creates.

use std::{path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::time::Instant;

use super::{Csi, Driver, proto::NodeGetInfoResponse};
use crate::{
    Error,
    error::Result,
    plugins::{Handler, INITIAL_BACKOFF, MAX_BACKOFF, PluginInfo},
};

/// How long a registration is retried while the API server is unreachable.
const API_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Publishes the node's drivers to the cluster.
#[async_trait]
pub trait Announce: Send + Sync + 'static {
    /// Publishes a driver with its node info, or removes it if `info` is `None`.
    async fn announce(&self, driver: &str, info: Option<&NodeGetInfoResponse>) -> Result<()>;
}

/// The handler of CSI drivers.
pub fn handler(csi: Arc<Csi>, announce: Arc<dyn Announce>) -> Arc<dyn Handler> {
    Arc::new(Registry { csi, announce, announcing: tokio::sync::Mutex::default() })
}

struct Registry {
    csi: Arc<Csi>,
    announce: Arc<dyn Announce>,
    /// Serializes announcements. Each one reads the current state under this lock, so the last one is correct.
    announcing: tokio::sync::Mutex<()>,
}

#[async_trait]
impl Handler for Registry {
    fn kind(&self) -> &'static str {
        "CSIPlugin"
    }

    async fn admit(&self, path: &Path, endpoint: &Path, info: &PluginInfo) -> Result<()> {
        check(info).map_err(Error::Plugin)?;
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

    async fn remove(&self, path: &Path) {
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
}

impl Registry {
    async fn publish(&self, name: &str) -> Result<()> {
        let _turn = self.announcing.lock().await;
        let driver = self.csi.registered_driver(name);
        self.announce.announce(name, driver.as_ref().map(|driver| &driver.info)).await
    }
}

/// Validates the plugin's name and versions.
fn check(info: &PluginInfo) -> std::result::Result<(), String> {
    let PluginInfo { name, supported_versions: versions, .. } = info;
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
        let check = |name: &str, versions: &[&str], expect: Option<&str>| {
            let versions = versions.iter().map(|one| (*one).to_owned()).collect();
            let refused =
                check(&PluginInfo { name: name.into(), supported_versions: versions, ..Default::default() })
                    .err();
            let is_right = match (&refused, expect) {
                (Some(text), Some(part)) => text.contains(part),
                (text, part) => text.is_none() && part.is_none(),
            };
            assert!(is_right, "{name}: {refused:?}, not {expect:?}");
        };
        check("d.example.com", &["1.0.0"], None);
        check("d", &["0.3.0", "v1.11.0"], None);
        check("d", &["0.3.0"], Some("[\"0.3.0\"]"));
        check("../d", &["1.0.0"], Some("invalid"));
    }
}
