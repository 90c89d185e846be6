//! The common main loop of the leader-elected components: scheduler and controller manager.
//!
//! Invariants:
//! - A process becomes ready and joins the election only after its informers have synced.
//! - A term's work starts only when the informers have the writes of earlier terms. A standby's watches can lag or hang.
//! - Health and metrics are served until the Lease has been released.

use crate::{Client, ElectionConfig, ElectionFlags, Error, Leadership, Scrapers, SyncState};
use futures::{StreamExt, stream};
use platform::tasks::vital;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use serve::{flags::ConfigError, health::Checks};
use std::path::Path;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The lists that a new leader requests at a time. Each needs a connection of its own.
const CONCURRENT_LISTS: usize = 4;

/// Why a leader-elected component failed.
#[derive(Debug, thiserror::Error)]
pub enum ElectedError {
    /// The port, the serving certificate or the client CA is not usable.
    #[error("cannot serve health and metrics")]
    Serve {
        /// The reason.
        source: serve::Error,
    },
    /// The API server client could not be set up.
    #[error("cannot use the API server")]
    Client {
        /// The reason.
        source: Error,
    },
}

/// The configuration that elected components share.
#[derive(Clone, Debug)]
pub struct Elected {
    name: &'static str,
    /// `None` disables leader election: the process is always active.
    pub election: Option<ElectionConfig>,
    /// Where health and metrics are served, and the name of this machine.
    pub status: serve::Status,
}

impl Elected {
    /// The configuration of the component `name`, e.g. `kube-scheduler`.
    ///
    /// # Errors
    /// See [`ElectionFlags::config`].
    pub fn new(name: &'static str, flags: ElectionFlags, status: serve::Status) -> Result<Self, ConfigError> {
        Ok(Self { name, election: flags.config(name, &status)?, status })
    }

    /// Creates a client with the component's name as User-Agent.
    pub async fn connect(&self, kubeconfig: &Path) -> Result<Client, ElectedError> {
        crate::connect(kubeconfig, self.name).await.map_err(|source| ElectedError::Client { source })
    }
}

/// Runs the election, and serves health and the metrics of `registry`, until `stop`. `lead` is called for
/// every term with that term's client, and its future is dropped when the term ends.
pub async fn run_elected<F, Fut>(
    config: &Elected,
    client: Client,
    mut registry: Registry,
    informers: Vec<SyncState>,
    stop: CancellationToken,
    lead: F,
) -> Result<(), ElectedError>
where
    F: Fn(Client) -> Fut,
    Fut: Future<Output = ()>,
{
    crate::register(&mut registry);
    let gauge = leader_gauge(config, &mut registry);
    let tokens = Scrapers::through(client.kube());
    let heartbeats = watch::Sender::new(());
    let serving_stop = CancellationToken::new();
    let checks = checks(informers.clone()).with_heartbeats(heartbeats.subscribe());
    let server = config.status.clone().serve(checks, registry, tokens, serving_stop.clone()).await;
    let server = tokio::spawn(vital(server.map_err(|source| ElectedError::Serve { source })?));
    let is_synced = stop.run_until_cancelled(synced(&informers)).await.is_some();
    let term = move |client: Client, lagging: Vec<SyncState>| {
        let leading = Leading::new(gauge.clone());
        let work = Box::pin(lead(client));
        async move {
            stream::iter(lagging).for_each_concurrent(CONCURRENT_LISTS, SyncState::catch_up).await;
            work.await;
            drop(leading);
        }
    };
    let result = match config.election.clone() {
        _ if !is_synced => Ok(()),
        Some(election) => {
            let term = move |fenced: Client, _: Leadership| term(fenced, informers.clone());
            Box::pin(crate::elect(election, client, heartbeats.clone(), stop, term)).await
        }
        None => {
            stop.run_until_cancelled(term(client, Vec::new())).await;
            Ok(())
        }
    };
    // Ends the standbys' streams, for which the server would wait.
    drop(heartbeats);
    serving_stop.cancel();
    if let Err(error) = server.await {
        tracing::warn!(%error, "the health and metrics server failed");
    }
    result.map_err(|source| ElectedError::Client { source })
}

async fn synced(informers: &[SyncState]) {
    for informer in informers {
        informer.wait().await;
    }
}

fn checks(informers: Vec<SyncState>) -> Checks {
    Checks::new().ready("informer-sync", move || {
        let synced = informers.iter().all(SyncState::is_synced);
        if synced { Ok(()) } else { Err("informers are not synced yet".to_owned()) }
    })
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Lease {
    name: String,
}

fn leader_gauge(config: &Elected, registry: &mut Registry) -> Gauge {
    let name = config.election.as_ref().map_or_else(|| config.name.to_owned(), |e| e.name.clone());
    let family = Family::<Lease, Gauge>::default();
    let gauge: Gauge = family.get_or_create(&Lease { name }).clone();
    let help = "Whether this process is the leader, by lease name";
    registry.register("leader_election_master_status", help, family);
    gauge
}

/// Sets the leader gauge until dropped.
struct Leading(Gauge);

impl Leading {
    fn new(gauge: Gauge) -> Self {
        gauge.set(1);
        Self(gauge)
    }
}

impl Drop for Leading {
    fn drop(&mut self) {
        self.0.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_gauge_follows_leadership() {
        let config = Elected::new("x", ElectionFlags::default(), serve::Status::default()).unwrap();
        let mut registry = Registry::default();
        let gauge = leader_gauge(&config, &mut registry);
        let check = |expect: u8| {
            let text = serve::metrics::text(&registry).unwrap();
            assert!(
                text.contains(&format!("leader_election_master_status{{name=\"x\"}} {expect}")),
                "{text}"
            );
        };
        check(0);
        let leading = Leading::new(gauge);
        check(1);
        drop(leading);
        check(0);
    }
}
