//! Fetches and caches the kubelets' summaries, concurrently.
//!
//! Invariants:
//! - Concurrent clients share one request per kubelet.
//! - A kubelet that hangs, fails or returns invalid data loses only its own metrics, and delays the response
//!   by at most the timeout.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;

use super::summary::Summary;

/// How long a summary is cached. Kubelets sample every 10 s.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Timeout of a request to a kubelet.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent requests.
const MAX_CONCURRENCY: usize = 256;

/// The latest summary of each kubelet, by node name.
#[derive(Default)]
pub(crate) struct Kubelets(Mutex<HashMap<String, Arc<Slot>>>);

/// Locked during the request to the kubelet, so that other clients wait for the same response.
type Slot = tokio::sync::Mutex<Option<CachedSummary>>;

struct CachedSummary {
    at: Instant,
    /// `None` if the request failed.
    summary: Option<Arc<Summary>>,
}

impl CachedSummary {
    fn is_fresh(&self) -> bool {
        self.at.elapsed() < CACHE_TTL
    }
}

impl Kubelets {
    /// The summaries of these nodes, by node name. Nodes whose kubelet failed are omitted.
    pub(super) async fn summaries<F>(
        &self,
        nodes: BTreeSet<String>,
        kubelet: impl Fn(String) -> F,
    ) -> HashMap<String, Arc<Summary>>
    where
        F: Future<Output = api::Result<Bytes>>,
    {
        let kubelet = &kubelet;
        let slots = self.slots(nodes);
        let asked = stream::iter(slots).map(|(node, slot)| async move {
            let summary = summary(&slot, || fetch_summary(&node, kubelet(node.clone()))).await?;
            Some((node, summary))
        });
        asked.buffer_unordered(MAX_CONCURRENCY).filter_map(std::future::ready).collect().await
    }

    /// The cache slots of these nodes. Also evicts expired slots that are not in use.
    fn slots(&self, nodes: BTreeSet<String>) -> Vec<(String, Arc<Slot>)> {
        let mut all = self.0.lock();
        all.retain(|_, slot| {
            let fresh =
                || slot.try_lock().is_ok_and(|last| last.as_ref().is_some_and(CachedSummary::is_fresh));
            Arc::strong_count(slot) > 1 || fresh()
        });
        nodes.into_iter().map(|node| (node.clone(), all.entry(node).or_default().clone())).collect()
    }
}

/// Returns the cached summary if it is fresh, and fetches a new one otherwise.
async fn summary<F>(slot: &Slot, fetch: impl FnOnce() -> F) -> Option<Arc<Summary>>
where
    F: Future<Output = Option<Summary>>,
{
    let mut last = slot.lock().await;
    if let Some(answer) = last.as_ref().filter(|answer| answer.is_fresh()) {
        return answer.summary.clone();
    }
    let summary = fetch().await.map(Arc::new);
    *last = Some(CachedSummary { at: Instant::now(), summary: summary.clone() });
    summary
}

async fn fetch_summary(node: &str, answer: impl Future<Output = api::Result<Bytes>>) -> Option<Summary> {
    let why = match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
        Ok(Ok(answer)) => match Summary::parse(&answer) {
            Ok(summary) => return Some(summary),
            Err(error) => format!("invalid summary: {error}"),
        },
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("no answer within {REQUEST_TIMEOUT:?}"),
    };
    tracing::warn!(node, why, "cannot get resource metrics from the kubelet");
    None
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrent_clients_share_one_kubelet_request() {
        for answers in [true, false] {
            let (kubelets, asked) = (Kubelets::default(), AtomicUsize::new(0));
            let ask = || async {
                asked.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(20)).await;
                answers.then(Summary::default)
            };
            let client = async || {
                let (_, slot) = kubelets.slots(BTreeSet::from(["w1".to_owned()])).remove(0);
                summary(&slot, ask).await.is_some()
            };
            let found = futures::future::join_all((0..100).map(|_| client())).await;
            assert_eq!((found, asked.load(Ordering::Relaxed)), (vec![answers; 100], 1));
        }
    }

    #[test]
    fn cached_summaries_expire() {
        let kubelets = Kubelets::default();
        let slots = kubelets.slots(BTreeSet::from(["new".to_owned(), "old".to_owned()]));
        let old = Instant::now().checked_sub(2 * CACHE_TTL).unwrap();
        for ((_, slot), at) in slots.iter().zip([Instant::now(), old]) {
            *slot.try_lock().unwrap() = Some(CachedSummary { at, summary: None });
        }
        drop(slots);
        kubelets.slots(BTreeSet::new());
        assert_eq!(kubelets.0.lock().keys().collect::<Vec<_>>(), ["new"]);
    }
}
