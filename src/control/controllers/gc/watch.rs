//! Metadata watches that feed the garbage collector, for resources that have no informer store.
//!
//! Invariants:
//! - Every deletable resource in discovery, including custom ones, is watched soon after it appears, until it is
//!   removed.
//! - An object that is missing from a relist is reported as deleted.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use client::tasks::vital;
use futures::StreamExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{api::ApiResource, runtime::watcher::Event};
use tokio::{
    sync::watch::{self, Receiver, Sender},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

use super::GarbageCollector;
use crate::framework::{
    controller::Resource,
    executor::Api,
    store::{Change, MetaDelta, Stores},
};

/// The interval between discoveries while APIs change or fail.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(15);
/// The interval otherwise. An extension API server may get new resources without a change of its APIService.
const IDLE_DISCOVERY_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between discoveries while some resource is not yet listed.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two discoveries, and the interval at which the deletion of an owner checks whether its
/// discovery has finished.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long groups and resources that cannot be read hold up foreground and orphan deletions. One broken conversion
/// webhook or extension API server must not block them for ever.
const LIST_FAILURE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a watch's first list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum InitialList {
    Pending,
    Failed,
    Done,
}

struct Watch {
    list: Receiver<InitialList>,
    _task: AbortOnDropHandle<()>,
}

/// Watches all resources until dropped, and calls `on_change` for every change.
pub(crate) async fn watch_all(
    collector: Arc<GarbageCollector>,
    client: kube::Client,
    api: Api,
    on_change: impl Fn(&Change) + Clone + Send + 'static,
) {
    let mut watches: HashMap<Resource, Watch> = HashMap::new();
    let mut failing_since = None;
    let mut has_changed = false;
    loop {
        let discovery = collector.graph().begin_discovery();
        let Ok((found, failed)) = api
            .discover()
            .await
            .inspect_err(|error| tracing::debug!(%error, "API discovery for garbage collection failed"))
        else {
            failing_since = None;
            tokio::time::sleep(DISCOVERY_RETRY_INTERVAL).await;
            continue;
        };
        collector.graph().set_resources(&found);
        let wanted: BTreeSet<Resource> = found.into_iter().filter(needs_watch).collect();
        let is_unknown =
            |resource: &Resource| failed.iter().any(|one| one.api_version == resource.api_version());
        watches.retain(|resource, _| wanted.contains(resource) || is_unknown(resource));
        for resource in wanted {
            watches.entry(resource).or_insert_with_key(|resource| {
                let (sender, list) = watch::channel(InitialList::Pending);
                let task = tokio::spawn(vital(watch_resource(
                    client.clone(),
                    resource.clone(),
                    sender,
                    on_change.clone(),
                )));
                Watch { list, _task: AbortOnDropHandle::new(task) }
            });
        }
        let state = wait_for_initial_lists(&mut watches).await.min(if failed.is_empty() {
            InitialList::Done
        } else {
            InitialList::Failed
        });
        let is_listed = is_listed(state, &mut failing_since, Instant::now());
        if is_listed {
            collector.graph().set_listed(discovery);
        }
        if state == InitialList::Failed && is_listed {
            let unlisted = watches.iter().filter(|(_, watch)| *watch.list.borrow() == InitialList::Failed);
            let resources: Vec<String> = unlisted.map(|(resource, _)| resource.group_resource()).collect();
            tracing::warn!(?resources, groups = ?failed, "garbage collection continues without the resources that cannot be listed");
        }
        let longest = match state {
            // An API server that lags may have answered the discovery after a change.
            InitialList::Done if !has_changed => IDLE_DISCOVERY_INTERVAL,
            _ if is_listed => DISCOVERY_INTERVAL,
            _ => DISCOVERY_RETRY_INTERVAL,
        };
        has_changed = wait_for_next_discovery(&collector, longest).await;
    }
}

/// Waits briefly for new watches to finish their initial list, and returns the least advanced state among all
/// watches.
async fn wait_for_initial_lists(watches: &mut HashMap<Resource, Watch>) -> InitialList {
    let deadline = Instant::now() + DISCOVERY_RETRY_INTERVAL;
    for watch in watches.values_mut() {
        let answered = async { watch.list.wait_for(|state| *state != InitialList::Pending).await.is_ok() };
        let _ = tokio::time::timeout_at(deadline, answered).await;
    }
    watches.values().map(|watch| *watch.list.borrow()).min().unwrap_or(InitialList::Done)
}

/// Whether the ownership graph counts as complete. It never does while an initial list is pending. If a list
/// fails, it does after [`LIST_FAILURE_TIMEOUT`].
fn is_listed(state: InitialList, failing_since: &mut Option<Instant>, now: Instant) -> bool {
    match state {
        InitialList::Pending => false,
        InitialList::Failed => now.duration_since(*failing_since.get_or_insert(now)) >= LIST_FAILURE_TIMEOUT,
        InitialList::Done => {
            *failing_since = None;
            true
        }
    }
}

/// Sleeps for `longest`, or until a changed API or the deletion of an owner needs a new round of API discovery.
/// Returns whether an API has changed.
async fn wait_for_next_discovery(collector: &GarbageCollector, longest: Duration) -> bool {
    let needed = async {
        tokio::time::sleep(POLL_INTERVAL).await;
        while !collector.graph().needs_discovery() {
            collector.deleting.notified().await;
        }
    };
    let changed = async {
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
        collector.apis_changed.notified().await;
    };
    tokio::select! {
        _ = tokio::time::timeout(longest, needed) => false,
        () = changed => true,
    }
}

/// Whether a resource needs a metadata watch. Fully cached resources do not, nor do Events, which own nothing
/// and expire.
fn needs_watch(resource: &Resource) -> bool {
    let partial = crate::framework::store::field_selector(&resource.kind).is_some();
    let stored = Stores::resources().iter().any(|r| r.group == resource.group && r.plural == resource.plural);
    (!stored || partial) && resource.plural != "events"
}

/// Watches one resource and reports every change.
async fn watch_resource(
    client: kube::Client,
    resource: Resource,
    list: Sender<InitialList>,
    on_change: impl Fn(&Change),
) {
    let described = ApiResource {
        group: resource.group.to_string(),
        version: resource.version.to_string(),
        api_version: resource.api_version(),
        kind: resource.kind.to_string(),
        plural: resource.plural.to_string(),
    };
    let mut events = client::watch_metadata(client, &described);
    let mut reflector = Reflector { resource: Arc::new(resource), known: HashMap::new(), listing: None };
    while let Some(event) = events.next().await {
        let Ok(event) = event else {
            list.send_modify(|state| *state = InitialList::Failed.max(*state));
            continue;
        };
        let done = matches!(event, Event::InitDone);
        for delta in reflector.handle(event) {
            on_change(&Change::Meta(delta));
        }
        if done {
            list.send_replace(InitialList::Done);
        }
    }
}

struct Reflector {
    resource: Arc<Resource>,
    known: HashMap<String, Arc<ObjectMeta>>,
    listing: Option<HashMap<String, Arc<ObjectMeta>>>,
}

impl Reflector {
    fn handle(&mut self, event: Event<ObjectMeta>) -> Vec<MetaDelta> {
        match event {
            Event::Init => {
                self.listing = Some(HashMap::new());
                Vec::new()
            }
            Event::InitApply(object) => {
                let meta = slim(object);
                self.listing.get_or_insert_default().insert(uid(&meta), meta.clone());
                self.put(meta).into_iter().collect()
            }
            Event::InitDone => self.replace(),
            Event::Apply(object) => self.put(slim(object)).into_iter().collect(),
            Event::Delete(object) => {
                let meta = slim(object);
                self.known.remove(&uid(&meta)).map(|_| self.delta(Some(meta), None)).into_iter().collect()
            }
        }
    }

    fn put(&mut self, meta: Arc<ObjectMeta>) -> Option<MetaDelta> {
        let old = self.known.insert(uid(&meta), meta.clone());
        (old.as_ref() != Some(&meta)).then(|| self.delta(old, Some(meta)))
    }

    fn replace(&mut self) -> Vec<MetaDelta> {
        let listed = self.listing.take().unwrap_or_default();
        let gone: Vec<String> = self.known.keys().filter(|uid| !listed.contains_key(*uid)).cloned().collect();
        let old = gone.into_iter().filter_map(|uid| self.known.remove(&uid)).collect::<Vec<_>>();
        old.into_iter().map(|old| self.delta(Some(old), None)).collect()
    }

    fn delta(&self, old: Option<Arc<ObjectMeta>>, new: Option<Arc<ObjectMeta>>) -> MetaDelta {
        MetaDelta { resource: self.resource.clone(), old, new }
    }
}

fn uid(meta: &ObjectMeta) -> String {
    meta.uid.clone().unwrap_or_default()
}

/// Keeps only the fields that the graph needs. They can be decoded even if other metadata is malformed.
fn slim(meta: ObjectMeta) -> Arc<ObjectMeta> {
    Arc::new(ObjectMeta {
        name: meta.name,
        namespace: meta.namespace,
        uid: meta.uid,
        resource_version: meta.resource_version,
        // Decoded vectors have spare capacity; copies have none.
        owner_references: meta.owner_references.as_deref().map(<[_]>::to_vec),
        finalizers: meta.finalizers.as_deref().map(<[_]>::to_vec),
        deletion_timestamp: meta.deletion_timestamp,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(uid: &str, version: &str) -> ObjectMeta {
        let (uid, version) = (Some(uid.to_owned()), Some(version.to_owned()));
        ObjectMeta { uid, resource_version: version, ..Default::default() }
    }

    #[test]
    fn only_failing_initial_lists_time_out() {
        let (start, mut since) = (Instant::now(), None);
        let mut check = |state, after: u32, expect: bool| {
            assert_eq!(
                is_listed(state, &mut since, start + LIST_FAILURE_TIMEOUT * after),
                expect,
                "{state:?} {after}"
            );
        };
        check(InitialList::Pending, 0, false);
        check(InitialList::Pending, 5, false);
        check(InitialList::Failed, 6, false);
        check(InitialList::Failed, 7, true);
        check(InitialList::Done, 8, true);
        check(InitialList::Failed, 9, false);
    }

    #[test]
    fn relists_report_deleted_objects() {
        let resource = Arc::new(Resource::of::<crate::common::slim_pod::Pod>());
        let mut reflector = Reflector { resource, known: HashMap::new(), listing: None };
        let mut check = |events: Vec<Event<ObjectMeta>>, expect: &[(bool, bool)]| {
            let deltas = events.into_iter().flat_map(|e| reflector.handle(e));
            let got: Vec<_> = deltas.map(|d| (d.old.is_some(), d.new.is_some())).collect();
            assert_eq!(got, expect);
        };
        check(vec![Event::Init, Event::InitApply(object("a", "1")), Event::InitDone], &[(false, true)]);
        check(vec![Event::Apply(object("a", "2"))], &[(true, true)]);
        check(
            vec![Event::Init, Event::InitApply(object("b", "3")), Event::InitDone],
            &[(false, true), (true, false)],
        );
        check(vec![Event::Delete(object("b", "4")), Event::Delete(object("x", "5"))], &[(true, false)]);
    }
}
