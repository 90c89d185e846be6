//! The CRD controller. Every API server watches CustomResourceDefinitions and adds their resources to its
//! catalog, where the same code serves them as built-in kinds. Writes are conditional, so no leader is
//! needed.
//!
//! Invariants:
//! - A CRD is served while it holds its names, and by every API server before it becomes Established.
//! - A CRD never loses an accepted name to another CRD.
//! - Deleting a CRD deletes its objects, and never those of a later CRD with the same name.

mod names;
mod resource;

use crate::{
    admission::{parents::LiveDefinitions, scope::Scope},
    aggregator,
    background::masters,
    blocking,
    conversion::Conversions,
    registry,
    server::{Preconditions, Server},
    store::{self, Compare, Extra, Op},
    system::openapi::Documents,
    verbs::{Change, Plan, own::OwnWrites},
    watchcache::{Entry, Shard},
};
use api::{
    Object,
    catalog::Resource,
    meta::status::{Reason, Status},
};
use futures::{TryStreamExt, stream};
use names::{Names, Taken};
use platform::tasks::contain;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Maximum number of concurrent deletions of a terminating CRD's objects.
const MAX_CONCURRENCY: usize = 16;
/// Pause before a failed step is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Maximum random backoff after a write conflict with another server.
const MAX_CONFLICT_BACKOFF: Duration = Duration::from_millis(10);

/// Watches and reconciles CRDs until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    let definitions = server.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let Some(shard) = server.cache().shard(&definitions) else { return };
    let mut applied = server.cache().follow();
    if !matches!(stop.run_until_cancelled(applied.wait_for(|at| *at > 0)).await, Some(Ok(_))) {
        return;
    }
    let mut follower = Controller { server, definitions, shard, known: BTreeMap::new() };
    loop {
        let (entries, version, mut cursor) = follower.shard.snapshot("", None);
        blocking::run(true, || follower.read(&entries, version));
        follower.install().await;
        // At least 1, because 0 means that the CRDs have not been read yet.
        let served = version.max(1);
        follower.server.served().send_if_modified(|at| std::mem::replace(at, served) != served);
        let Requeue { pause, served } = follower.reconcile().await;
        let wait = async {
            tokio::select! {
                () = cursor.wait() => {}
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

/// The state of one CRD. The schema is kept only in `resources`, at a tenth of the memory of the parsed
/// object.
#[derive(Clone, Debug)]
struct CrdState {
    name: String,
    uid: String,
    revision: u64,
    generation: i64,
    group: String,
    wanted: Names,
    held: Names,
    /// The message of a name conflict. `None` if there is none, or if the names have not been decided yet.
    conflict: Option<String>,
    accepted: bool,
    established: bool,
    /// Whether the CRD is being deleted.
    is_terminating: bool,
    has_finalizer: bool,
    resources: Vec<Arc<Resource>>,
}

impl CrdState {
    /// Reads a CRD. Reuses the resources of `before` if nothing that affects them has changed.
    fn read(definition: &Object, revision: u64, before: Option<&CrdState>) -> Self {
        let conditions = definition.list_at("status.conditions").iter();
        let refusal = conditions.filter(|c| c["type"] == "NamesAccepted" && c["status"] == "False");
        let mut known = CrdState {
            name: definition.name().to_owned(),
            uid: definition.uid().to_owned(),
            revision,
            generation: definition.generation(),
            group: definition.str_at("spec.group").to_owned(),
            wanted: Names::wanted(definition),
            held: Names::read(definition, "status.acceptedNames"),
            conflict: refusal.filter_map(|c| c["message"].as_str()).map(str::to_owned).next(),
            accepted: api::meta::condition::holds(definition, "NamesAccepted"),
            established: api::meta::condition::holds(definition, "Established"),
            is_terminating: definition.deletion_timestamp().is_some(),
            has_finalizer: definition.finalizers().any(|f| f == CLEANUP),
            resources: Vec::new(),
        };
        let same = |b: &&CrdState| {
            b.generation == known.generation
                && b.held == known.held
                && b.is_terminating == known.is_terminating
                && b.is_served()
        };
        if known.is_served() {
            known.resources = match before.filter(same) {
                Some(before) => before.resources.clone(),
                None => resource::resources(definition, &known.held),
            };
        }
        known
    }

    fn is_served(&self) -> bool {
        self.accepted || self.established
    }

    /// Whether the CRD's accepted names, conflict or finalizer need an update.
    fn needs_names(&self, taken: &Taken) -> bool {
        let (names, conflict) = names::decide(&self.wanted, &self.held, taken);
        let decided = self.accepted || self.conflict.is_some();
        !self.has_finalizer || !decided || names != self.held || conflict.map(|c| c.message) != self.conflict
    }
}

struct Controller {
    server: Arc<Server>,
    definitions: Arc<Resource>,
    shard: Arc<Shard>,
    /// By the CRD's UID.
    known: BTreeMap<String, CrdState>,
}

impl Controller {
    /// Updates the known CRDs from `entries`, the cache's contents at revision `version`. A CRD that this
    /// server has written after that revision keeps its newer state.
    fn read(&mut self, entries: &[Arc<Entry>], version: u64) {
        let mut before = std::mem::take(&mut self.known);
        for entry in entries {
            let known = match before.remove(&*entry.uid) {
                Some(known) if known.revision == entry.revision || known.revision > version => Some(known),
                // After a panic, the CRD is served as it was before.
                known => contain(|| CrdState::read(&entry.parse(), entry.revision, known.as_ref())).or(known),
            };
            self.known.extend(known.map(|known| (entry.uid.to_string(), known)));
        }
    }

    /// Puts the served CRDs into the catalog, sorted by group name and then by Kubernetes' version priority.
    async fn install(&self) {
        let alive = self.known.values().filter(|known| !known.is_terminating);
        let revisions = alive.map(|known| (known.name.clone(), known.revision)).collect();
        *self.server.extension::<LiveDefinitions>().0.write() = revisions;
        let mut all: Vec<_> = self.known.values().flat_map(|known| &known.resources).cloned().collect();
        all.sort_by_cached_key(|r| {
            (r.group.clone(), std::cmp::Reverse(resource::version_priority(&r.version)), r.plural.clone())
        });
        let catalog = self.server.catalog();
        let now: Vec<&Arc<Resource>> = catalog.iter().filter(|r| r.custom).collect();
        let same = now.len() == all.len() && now.iter().zip(&all).all(|(a, b)| Arc::ptr_eq(a, b));
        if !same {
            for old in now.iter().filter(|old| !all.iter().any(|r| r.prefix == old.prefix)) {
                self.server.extension::<Conversions>().forget(old);
            }
            self.server.set_catalog(Arc::new(catalog.with(all)));
            self.prune_metrics();
            self.server.extension::<Documents>().clear().await;
        }
    }

    /// Removes the metrics of resources that neither this server nor an extension API server has.
    fn prune_metrics(&self) {
        let catalog = self.server.catalog();
        let own: BTreeSet<(&str, &str)> = catalog.iter().map(|r| (&*r.group, &*r.plural)).collect();
        self.server.metrics().requests.retain(|group, version, resource| {
            own.contains(&(group, resource))
                || aggregator::remote_service(&self.server, group, version).is_some()
        });
    }

    /// The names in this CRD's group that belong to built-in resources or other CRDs.
    fn taken_names(&self, uid: &str) -> Taken {
        let mut taken = Taken::default();
        let Some(own) = self.known.get(uid) else { return taken };
        for r in self.server.catalog().iter().filter(|r| !r.custom && r.group == own.group) {
            taken.add(&Names {
                plural: r.plural.clone(),
                singular: r.singular.clone(),
                kind: r.kind.clone(),
                list_kind: r.list_kind.clone(),
                short_names: r.short_names.clone(),
                categories: Vec::new(),
            });
        }
        let others = self.known.iter().filter(|(other, known)| *other != uid && known.group == own.group);
        others.for_each(|(_, known)| taken.add(&known.held));
        taken
    }

    /// Reconciles all CRDs: names, conditions, the finalizer, and the deletion of objects.
    async fn reconcile(&mut self) -> Requeue {
        let open = |(uid, known): &(&String, &CrdState)| {
            !known.is_terminating && known.needs_names(&self.taken_names(uid))
        };
        if self.known.iter().any(|known| open(&known)) {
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
        for known in self.known.values() {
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
        let (entries, version) = self.shard.list("", None);
        self.read(&entries, version);
        let waiting: Vec<String> = self.known.keys().cloned().collect();
        for uid in waiting {
            let taken = self.taken_names(&uid);
            let Some(known) = self.known.get(&uid).filter(|k| !k.is_terminating && k.needs_names(&taken))
            else {
                continue;
            };
            let scope = Scope::server(&self.server, &self.definitions, "");
            let change = AcceptNames { server: &self.server, taken: &taken, key: &key, decided };
            let now = match scope.target(&known.name).guaranteed_update(&change).await {
                Err(status) if status.reason() == Reason::NotFound => continue,
                outcome => outcome?.object(),
            };
            let revision = now.resource_version().parse().unwrap_or(0);
            decided = decided.max(revision);
            let now = CrdState::read(&now, revision, Some(known));
            self.known.insert(uid, now);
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
            let objects = stream::iter(self.server.cache().list(r, "").0.into_iter().map(Ok));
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
            objects.try_for_each_concurrent(MAX_CONCURRENCY, delete).await?;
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
    taken: &'a Taken,
    key: &'a str,
    decided: u64,
}

impl Change for AcceptNames<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        if current.deletion_timestamp().is_some() {
            return Ok(Plan::Keep);
        }
        let mut new = names::accept(current.clone(), self.taken);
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
