//! An informer's task, which lists and watches, and the handle with which others wait for it. Neither is generic, so both
//! are compiled once for all kinds.

use crate::{
    RawObject,
    backoff::Cause,
    watch::{describe_error, with_backoff},
};
use futures::StreamExt;
use kube::{
    Api,
    runtime::watcher::{self, Event},
};
use platform::tasks::{contain, vital};
use std::time::Duration;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::sleep,
};

#[derive(Clone, Copy, Default)]
struct Progress {
    is_synced: bool,
    /// Whether the last error since the last complete list was 403.
    is_forbidden: bool,
    /// Whether the API server has answered 403 or 404 since the last complete list.
    is_refused: bool,
}

const SYNCED: Progress = Progress { is_synced: true, is_forbidden: false, is_refused: false };

/// The failures after which a request to list again is given up, unless their cause is an outage.
const RELIST_ATTEMPTS: u8 = 3;

/// The silence after which an awaited list begins again, because its connection may lead to a dead server. The time
/// doubles with each repetition, so that a slow server can answer.
const RELIST_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to list again. The task answers by dropping it.
type Relist = oneshot::Sender<()>;

/// Whether an informer of any kind has received its initial list.
#[derive(Clone)]
pub struct SyncState {
    progress: watch::Receiver<Progress>,
    relists: mpsc::UnboundedSender<Relist>,
    is_optional: bool,
}

impl SyncState {
    /// The state of an informer without a task.
    pub(super) fn fixed() -> Self {
        Self { progress: watch::channel(SYNCED).1, relists: mpsc::unbounded_channel().0, is_optional: false }
    }

    /// For a kind that an API server may lack or have turned off: a refused list counts as an empty one. The informer
    /// keeps trying.
    #[must_use]
    pub fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }

    fn is_done(&self, progress: &Progress) -> bool {
        progress.is_synced || (self.is_optional && progress.is_refused)
    }

    /// Waits until the informer has synced.
    pub async fn wait(&self) {
        // The sender is dropped only with the informer's task, at shutdown.
        let _ = self.progress.clone().wait_for(|progress| self.is_done(progress)).await;
    }

    /// Whether the informer has synced.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.is_done(&self.progress.borrow())
    }

    pub(super) fn is_forbidden(&self) -> bool {
        self.progress.borrow().is_forbidden
    }

    /// Lists again, and waits until the cache has all writes from before this call. A kind that the API server refuses,
    /// or repeatedly cannot read, keeps its cache, so that it does not hold up the work on other kinds.
    pub(crate) async fn catch_up(self) {
        let (request, answer) = oneshot::channel();
        if self.relists.send(request).is_ok() {
            let _ = answer.await;
        }
    }
}

/// Spawns an informer's task. `handle` returns true if its event completed a list.
pub(super) fn spawn(
    kind: String,
    api: Api<RawObject>,
    config: watcher::Config,
    tasks: &mut JoinSet<()>,
    mut handle: Box<dyn FnMut(Event<RawObject>) -> bool + Send>,
) -> SyncState {
    let (sender, progress) = watch::channel(Progress::default());
    let (relists, mut requests) = mpsc::unbounded_channel();
    let mut reporter =
        Reporter { kind, progress: sender, waiting: Vec::new(), attempts_left: 0, warned: None };
    let list_and_watch = move || with_backoff(crate::watch::watch(api.clone(), config.clone()));
    tasks.spawn(vital(async move {
        let mut events = list_and_watch();
        let mut timeout = RELIST_TIMEOUT;
        loop {
            tokio::select! {
                biased;
                Some(request) = requests.recv() => {
                    reporter.waiting.push(request);
                    reporter.attempts_left = RELIST_ATTEMPTS;
                    timeout = RELIST_TIMEOUT;
                    events = list_and_watch();
                }
                event = events.next() => match event {
                    Some(Ok(event)) => {
                        if contain(|| handle(event)) == Some(true) {
                            reporter.listed();
                        }
                    }
                    Some(Err(error)) => reporter.failed(error),
                    None => return,
                },
                () = sleep(timeout), if !reporter.waiting.is_empty() => {
                    timeout = timeout.saturating_mul(2);
                    events = list_and_watch();
                }
            }
        }
    }));
    SyncState { progress, relists, is_optional: false }
}

/// Reports the results of an informer's requests to its [`SyncState`] and to the log.
struct Reporter {
    kind: String,
    progress: watch::Sender<Progress>,
    waiting: Vec<Relist>,
    attempts_left: u8,
    /// The cause of the last warning since the last complete list.
    warned: Option<Cause>,
}

impl Reporter {
    fn listed(&mut self) {
        self.progress.send_replace(SYNCED);
        self.waiting.clear();
        self.warned = None;
    }

    fn failed(&mut self, error: watcher::Error) {
        let cause = Cause::of(&error);
        self.progress.send_modify(|progress| {
            progress.is_forbidden = cause == Cause::Forbidden;
            progress.is_refused |= matches!(cause, Cause::Forbidden | Cause::NotServed);
        });
        self.attempts_left = match cause {
            Cause::Outage | Cause::Expired => self.attempts_left,
            Cause::Internal | Cause::Rejected => self.attempts_left.saturating_sub(1),
            Cause::Forbidden | Cause::NotServed => 0,
        };
        if self.attempts_left == 0 {
            self.waiting.clear();
        }
        let error = describe_error(error);
        // The connection logs outages, and kube-rs logs missing permissions.
        if matches!(cause, Cause::Internal | Cause::NotServed | Cause::Rejected)
            && self.warned.replace(cause) != Some(cause)
        {
            tracing::warn!(kind = %self.kind, error, "cannot list or watch, trying again");
        } else {
            tracing::debug!(kind = %self.kind, error, "watch interrupted, trying again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Store, inform};
    use http::{Request, Response};
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;
    use serde_json::json;

    /// A server whose watches stay silent. Its lists have these status codes and delays in seconds, and one object that is
    /// named by the list's number.
    fn server(lists: Vec<(u16, u64)>) -> kube::Client {
        let mut lists = lists.into_iter().enumerate();
        let service = tower::service_fn(move |request: Request<Body>| {
            let list = if request.uri().to_string().contains("watch=true") { None } else { lists.next() };
            async move {
                let Some((number, (code, delay))) = list else { return std::future::pending().await };
                sleep(Duration::from_secs(delay)).await;
                let meta = json!({"name": number.to_string(), "resourceVersion": number.to_string()});
                let body = match code {
                    200 => json!({"metadata": meta, "items": [{"metadata": meta}]}),
                    _ => json!({"status": "Failure", "code": code}),
                };
                Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
            }
        });
        kube::Client::new(service, "default")
    }

    /// The name in the cache after catching up, and the whole seconds that this took.
    async fn catch_up(lists: Vec<(u16, u64)>) -> (String, u64) {
        let store = Store::<ConfigMap>::default();
        let mut tasks = JoinSet::new();
        let state =
            inform(store.clone(), Api::all(server(lists)), watcher::Config::default(), &mut tasks, drop);
        state.wait().await;
        let start = tokio::time::Instant::now();
        state.catch_up().await;
        let [key] = store.keys().try_into().unwrap();
        (key.name, start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn catching_up_outlasts_a_silent_watch_an_outage_and_two_errors_but_not_a_refusal() {
        for (codes, cached) in [
            (vec![200, 200], "1"),
            (vec![200, 503, 429, 200], "3"),
            (vec![200, 500, 401, 200], "3"),
            (vec![200, 500, 500, 500, 200], "0"),
            (vec![200, 403, 200], "0"),
        ] {
            assert_eq!(catch_up(codes.into_iter().map(|code| (code, 0)).collect()).await.0, cached);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn catching_up_repeats_a_list_to_a_dead_server_and_waits_for_a_slow_one() {
        for (delays, cached, seconds) in [
            (vec![9, 1], "1", 1),
            (vec![0, 70, 0], "2", 2),
            (vec![0, 70, 70, 0], "3", 2 + 4),
            (vec![0, 5, 5, 5], "3", 2 + 4 + 5),
        ] {
            let lists = delays.into_iter().map(|delay| (200, delay)).collect();
            assert_eq!(catch_up(lists).await, (cached.into(), seconds));
        }
    }
}
