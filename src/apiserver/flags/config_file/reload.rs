//! Configuration files that are read again when they change, and what is counted about it under upstream's names.

use std::{path::Path, sync::Arc, time::Duration};

use api::rules::storage;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio_util::sync::CancellationToken;

/// How often a file is looked at.
const POLL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reload {
    status: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Config {
    hash: String,
}

/// Metrics of one file.
#[derive(Clone, Default)]
pub(crate) struct Reloads {
    reloads: Family<Reload, Counter>,
    last: Family<Reload, Gauge>,
    in_use: Family<Config, Gauge>,
}

impl Reloads {
    /// Adds them to a server's metrics; `what` the file configures is part of their names.
    pub(crate) fn register(&self, registry: &mut Registry, what: &str) {
        let name = |metric: &str| format!("apiserver_{what}_config_controller_{metric}");
        // The library adds `_total` to counters.
        registry.register(
            name("automatic_reloads"),
            format!("Times that the {what} configuration was read again, by status"),
            self.reloads.clone(),
        );
        registry.register(
            name("automatic_reload_last_timestamp_seconds"),
            format!("When the {what} configuration was last read again, by status"),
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

/// Settings that a configuration file holds.
#[async_trait::async_trait]
pub(crate) trait Configured: Send + Sync {
    /// The file; `None` if flags decide alone.
    fn file(&self) -> Option<&Path>;

    /// Reads the file and uses it. After an error nothing has changed.
    async fn load(&self, path: &Path) -> Result<(), String>;
}

/// Reads a file again whenever it changes, until `stop`. After an error it is read again and again: what it names, such as a
/// kubeconfig or an issuer, may be mended without a change of the file.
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
                tracing::info!(%path, "the configuration has changed and is in use");
                (known, before) = (now, String::new());
            }
            Err(error) if error == before => {}
            Err(error) => {
                reloads.reloaded(false);
                tracing::error!(%path, error, "the configuration has changed, the old one stays in use");
                before = error;
            }
        }
    }
}

/// Waits until a file holds something else than `known`, and returns it; `None` at `stop`.
async fn changed(path: &Path, known: &[u8], stop: &CancellationToken) -> Option<Vec<u8>> {
    loop {
        stop.run_until_cancelled(tokio::time::sleep(POLL)).await?;
        let now = std::fs::read(path).unwrap_or_default();
        if now != known {
            return Some(now);
        }
    }
}
