//! Reloads configuration files when they change, and exports upstream's reload metrics.

use std::{path::Path, sync::Arc, time::Duration};

use api::rules::storage;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio_util::sync::CancellationToken;

/// How often a file is checked for changes.
const POLL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reload {
    status: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Config {
    hash: String,
}

/// The reload metrics of one file.
#[derive(Clone, Default)]
pub(crate) struct Reloads {
    reloads: Family<Reload, Counter>,
    last: Family<Reload, Gauge>,
    in_use: Family<Config, Gauge>,
}

impl Reloads {
    /// Registers the metrics. `what` is part of their names, for example `authorization`.
    pub(crate) fn register(&self, registry: &mut Registry, what: &str) {
        let name = |metric: &str| format!("apiserver_{what}_config_controller_{metric}");
        // The library adds `_total` to counters.
        registry.register(
            name("automatic_reloads"),
            format!("Number of automatic reloads of the {what} configuration, by status"),
            self.reloads.clone(),
        );
        registry.register(
            name("automatic_reload_last_timestamp_seconds"),
            format!("Time of the last automatic reload of the {what} configuration, by status"),
            self.last.clone(),
        );
        registry.register(
            name("last_config_info"),
            format!("The hash of the {what} configuration that is in use"),
            self.in_use.clone(),
        );
    }

    fn uses(&self, text: &[u8]) {
        self.in_use.clear();
        self.in_use.get_or_create(&Config { hash: format!("sha256:{}", storage::digest(text)) }).set(1);
    }

    fn reloaded(&self, is_ok: bool) {
        let labels = Reload { status: if is_ok { "success" } else { "failure" } };
        self.reloads.get_or_create(&labels).inc();
        self.last.get_or_create(&labels).set(jiff::Timestamp::now().as_second());
    }
}

/// A component that is configured by a reloadable file.
#[async_trait::async_trait]
pub(crate) trait Configured: Send + Sync {
    /// The file, or `None` if the component is configured by flags only.
    fn file(&self) -> Option<&Path>;

    /// Reads and applies the file. On error, the previous configuration stays in use.
    async fn load(&self, path: &Path) -> Result<(), String>;
}

/// Reloads a file whenever it changes, until `stop`. A failed reload is retried on every poll, because the
/// cause may be fixed outside the file, for example in a kubeconfig or at an issuer.
pub(crate) async fn follow(what: Arc<dyn Configured>, reloads: Reloads, stop: CancellationToken) {
    let Some(path) = what.file() else { return };
    let mut known = std::fs::read(path).unwrap_or_default();
    reloads.uses(&known);
    let mut before = String::new();
    while let Some(now) = changed(path, &known, &stop).await {
        let loaded = what.load(path).await;
        let path = path.display();
        match loaded {
            Ok(()) => {
                reloads.reloaded(true);
                reloads.uses(&now);
                tracing::info!(%path, "reloaded the configuration file");
                (known, before) = (now, String::new());
            }
            Err(error) if error == before => {}
            Err(error) => {
                reloads.reloaded(false);
                tracing::error!(%path, error, "cannot reload the file, keeping the old configuration");
                before = error;
            }
        }
    }
}

/// Waits until the file's content differs from `known` and returns it, or `None` on `stop`.
async fn changed(path: &Path, known: &[u8], stop: &CancellationToken) -> Option<Vec<u8>> {
    loop {
        stop.run_until_cancelled(tokio::time::sleep(POLL)).await?;
        let now = std::fs::read(path).unwrap_or_default();
        if now != known {
            return Some(now);
        }
    }
}
