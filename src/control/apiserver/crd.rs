//! The CRD controller. Every API server watches CustomResourceDefinitions and adds their resources to its
//! catalog, where the same code serves them as built-in kinds. Writes are conditional, so no leader is
//! needed.
//!
//! Invariants:
//! - A CRD is served while it holds its names, and by every API server before it becomes Established.
//! - A CRD never loses an accepted name to another CRD.
//! - Deleting a CRD deletes its objects, and never those of a later CRD with the same name.

mod known;
mod names;
mod resource;

use crate::{
    admission::{parents::LiveDefinitions, scope::Scope},
    aggregator,
    background::masters,
    blocking, budget,
    conversion::Conversions,
    registry,
    server::{Preconditions, Server},
    store::{self, Compare, Extra, Op},
    system::openapi::Documents,
    verbs::{Change, Plan, own::OwnWrites},
    watchcache::{Cursor, Entry, Shard},
};
use api::{
    Object,
    catalog::Resource,
    meta::status::{Reason, Status},
};
use futures::{TryStreamExt, stream};
use known::{CrdState, Known};
use names::Names;
use platform::tasks::contain;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Pause before a failed step is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Maximum random backoff after a write conflict with another server.
const MAX_CONFLICT_BACKOFF: Duration = Duration::from_millis(10);

/// Watches and reconciles CRDs until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    let mut applied = server.cache().follow();
    if !matches!(stop.run_until_cancelled(applied.wait_for(|at| *at > 0)).await, Some(Ok(_))) {
        return;
    }
    let Some(mut follower) = Controller::new(server) else { return };
    loop {
        let mut changes = follower.shard.follow();
        let version = blocking::run(true, || follower.read());
        follower.install().await;
        // At least 1, because 0 means that the CRDs have not been read yet.
        let served = version.max(1);
        follower.server.served().send_if_modified(|at| std::mem::replace(at, served) != served);
        let Requeue { pause, served } = follower.reconcile().await;
        let wait = async {
            tokio::select! {
                () = changes.wait() => {}
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                () = masters::wait_until_all_serve(&follower.server, served.unwrap_or_default()), if served.is_some() => {}
            }
        };
        if stop.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

/// When to reconcile again even if no CRD changes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Requeue {
    /// Retry after this time.
    pause: Option<Duration>,
    /// Retry once all other API servers serve this CRD revision.
    served: Option<u64>,
}

impl Requeue {
    fn after(pause: Duration) -> Self {
        Requeue { pause: Some(pause), served: None }
    }
}

struct Controller {
    server: Arc<Server>,
    definitions: Arc<Resource>,
    shard: Arc<Shard>,
    /// `None` until all CRDs have been read.
    cursor: Option<Cursor>,
    known: Known,
}

impl Controller {
    fn new(server: Arc<Server>) -> Option<Self> {
        let definitions = server.resource("apiextensions.k8s.io", "customresourcedefinitions");
        let shard = server.cache().shard(&definitions)?;
        Some(Self { known: Known::new(&server.catalog()), server, definitions, shard, cursor: None })
    }

    /// The names of the CRDs that may have changed since the last call.
    fn changed_names(&mut self) -> BTreeSet<String> {
        if let Some(Ok(events)) = self.cursor.as_mut().map(|cursor| cursor.read(usize::MAX)) {
            let entries = events.iter().filter_map(|event| event.new.as_ref().or(event.old.as_ref()));
            return entries.map(|entry| entry.key.to_string()).collect();
        }
        let (entries, _, cursor) = self.shard.snapshot("", None);
        self.cursor = Some(cursor);
        entries.iter().map(|entry| entry.key.to_string()).chain(self.known.names().cloned()).collect()
    }

    /// Updates the known CRDs from the cache, and returns a revision up to which it has all their changes. A CRD that
    /// this server has written after that revision keeps its newer state.
    fn read(&mut self) -> u64 {
        let version = self.shard.version();
        for name in self.changed_names() {
            let Some(entry) = self.shard.get(&name).filter(|entry| !entry.is_damaged()) else {
                self.known.set(&name, None);
                continue;
            };
            let known = self.known.get(&name);
            let is_current = |known: &CrdState| {
                known.revision == entry.revision || known.revision > version.max(entry.revision)
            };
            // After a panic, the CRD is served as it was before.
            if !known.is_some_and(is_current)
                && let Some(new) = contain(|| CrdState::read(&entry.parse(), entry.revision, known))
            {
                self.known.set(&name, Some(new));
            }
        }
        version
    }

    /// Puts the changed CRDs into the catalog.
    async fn install(&mut self) {
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for (name, before) in self.known.take_changed() {
            let known = self.known.get(&name);
            let live = self.server.extension::<LiveDefinitions>();
            match known.filter(|known| !known.is_terminating) {
                Some(known) => live.0.write().insert(name, known.revision),
                None => live.0.write().remove(&name),
            };
            let now = known.map_or(&[][..], |known| &known.resources);
            if !before.iter().map(Arc::as_ptr).eq(now.iter().map(Arc::as_ptr)) {
                old.extend(before);
                new.extend_from_slice(now);
            }
        }
        if old.is_empty() && new.is_empty() {
            return;
        }
        let removed = self.server.replace_resources(&old, &new);
        removed.iter().for_each(|old| self.server.extension::<Conversions>().forget(old));
        if !removed.is_empty() {
            self.prune_metrics();
        }
        self.server.extension::<Documents>().clear().await;
    }

    /// Removes the metrics of resources that neither this server nor an extension API server has.
    fn prune_metrics(&self) {
        let catalog = self.server.catalog();
        self.server.metrics().requests.retain(|group, version, resource| {
            catalog.preferred(group, resource).is_some()
                || aggregator::remote_service(&self.server, group, version).is_some()
        });
    }

    /// Reconciles all CRDs: names, conditions, the finalizer, and the deletion of objects.
    async fn reconcile(&mut self) -> Requeue {
        if self.known.unsettled().any(|crd| self.known.needs_names(crd)) {
            return match self.accept_all_names().await {
                Ok(()) => Requeue::after(MAX_CONFLICT_BACKOFF / 10),
                Err(status) if status.reason() == Reason::Conflict => {
                    Requeue::after(MAX_CONFLICT_BACKOFF.mul_f64(rand::random()))
                }
                Err(status) => {
                    tracing::debug!(%status, "cannot update the accepted names of a CRD, retrying");
                    Requeue::after(RETRY_DELAY)
                }
            };
        }
        let mut next = Requeue::default();
        for known in self.known.unsettled() {
            let done = match (known.is_terminating, known.established) {
                (true, _) if known.has_finalizer => self.clean_up(known).await,
                (false, false) if known.accepted => {
                    if masters::serve(&self.server, known.revision) {
                        self.establish(known).await
                    } else {
                        next.served = next.served.into_iter().chain([known.revision]).min();
                        Ok(())
                    }
                }
                _ => Ok(()),
            };
            if let Err(status) = done {
                // One failing CRD must not block the others.
                tracing::debug!(name = known.name, %status, "cannot reconcile the CRD, retrying");
                next.pause = Some(RETRY_DELAY);
            }
        }
        next
    }

    /// Decides the names of all pending CRDs, one at a time. Every decision also writes a shared key, so
    /// concurrent decisions by different servers conflict.
    async fn accept_all_names(&mut self) -> api::Result<()> {
        let key = format!("{}/trireme/names", self.server.config().prefix);
        let (decided, _) = store::get(self.server.kv(), &key).await?;
        let mut decided = decided.map_or(0, |kv| kv.mod_revision);
        self.server.cache().wait_until_fresh().await?;
        self.read();
        let waiting: Vec<String> = self.known.unsettled().map(|crd| crd.name.clone()).collect();
        for name in waiting {
            let Some(known) = self.known.get(&name).filter(|crd| self.known.needs_names(crd)) else {
                continue;
            };
            let scope = Scope::server(&self.server, &self.definitions, "");
            let change =
                AcceptNames { server: &self.server, all: &self.known, crd: known, key: &key, decided };
            let now = match scope.target(&known.name).guaranteed_update(&change).await {
                Err(status) if status.reason() == Reason::NotFound => continue,
                outcome => outcome?.object(),
            };
            let revision = now.resource_version().parse().unwrap_or(0);
            decided = decided.max(revision);
            let now = CrdState::read(&now, revision, Some(known));
            self.known.set(&name, Some(now));
        }
        Ok(())
    }

    async fn establish(&self, known: &CrdState) -> api::Result<()> {
        let establish = |current| Ok(names::establish(current));
        self.write(known, establish).await
    }

    /// Deletes the objects of a terminating CRD, then removes its cleanup finalizer.
    async fn clean_up(&self, known: &CrdState) -> api::Result<()> {
        if let Some(r) = known.resources.iter().find(|r| r.is_storage()) {
            self.server.cache().wait_until_fresh().await?;
            let (objects, _) = self.server.cache().list(r, "");
            let concurrency = budget::concurrency(objects.iter().map(|entry| entry.len()));
            // If the CRD still exists after that list, the objects are its own.
            if self.shard.get(&known.name).is_none_or(|entry| *entry.uid != known.uid) {
                return Ok(());
            }
            let delete = |entry: Arc<Entry>| async move {
                let (namespace, name) = entry.key.split_once('/').unwrap_or(("", &entry.key));
                let same = Preconditions { uid: Some(entry.uid.to_string()), resource_version: None };
                match self.server.delete(r, namespace, name, same).await {
                    Err(status) if status.code() != 404 => Err(status),
                    _ => Ok(()),
                }
            };
            stream::iter(objects.into_iter().map(Ok)).try_for_each_concurrent(concurrency, delete).await?;
            self.server.cache().wait_until_fresh().await?;
            if !self.server.cache().list(r, "").0.is_empty() {
                return Err(Status::service_unavailable("custom resources still have finalizers"));
            }
        }
        let release = |mut current: Object| {
            let left: Vec<String> =
                current.finalizers().filter(|f| *f != CLEANUP).map(str::to_string).collect();
            current.set_meta("finalizers", left);
            Ok(current)
        };
        self.write(known, release).await
    }

    async fn write(
        &self,
        known: &CrdState,
        change: impl Fn(Object) -> api::Result<Object> + Send + Sync,
    ) -> api::Result<()> {
        let if_same =
            |current: Object| if current.uid() == known.uid { change(current) } else { Ok(current) };
        match self.server.update_with(&self.definitions, "", &known.name, if_same).await {
            Err(status) if status.reason() != Reason::NotFound => Err(status),
            _ => Ok(()),
        }
    }
}

/// Sets a CRD's accepted names and cleanup finalizer. Fails with a conflict if names were decided for another
/// CRD after the revision `decided`.
struct AcceptNames<'a> {
    server: &'a Server,
    all: &'a Known,
    crd: &'a CrdState,
    key: &'a str,
    decided: u64,
}

impl Change for AcceptNames<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        if current.deletion_timestamp().is_some() {
            return Ok(Plan::Keep);
        }
        let mut new = names::accept(current.clone(), &self.all.taken(self.crd, &Names::wanted(current)));
        if !new.finalizers().any(|f| f == CLEANUP) {
            let finalizers = new.finalizers().map(str::to_owned).chain([CLEANUP.to_owned()]);
            let finalizers: Vec<String> = finalizers.collect();
            new.set_meta("finalizers", finalizers);
        }
        if new == *current {
            return Ok(Plan::Keep);
        }
        let definitions = self.server.resource("apiextensions.k8s.io", "customresourcedefinitions");
        registry::record_server_write(&definitions, &mut new, Some(current));
        let (last, _) = store::get(self.server.kv(), self.key).await?;
        if last.map_or(0, |kv| kv.mod_revision) != self.decided {
            return Err(Status::new(Reason::Conflict, "names were accepted for another CRD concurrently"));
        }
        let extra = Extra {
            compare: vec![Compare::ModRevision { key: self.key.to_owned(), revision: self.decided }],
            then: vec![Op::Put { key: self.key.to_owned(), value: new.name().to_owned().into(), lease: 0 }],
        };
        Ok(Plan::Put(Box::new(new), extra))
    }
}

#[cfg(test)]
mod tests;
