//! State shared by all requests: configuration, store, watch cache and catalog.
//!
//! [`Server::cached_get`] and [`Server::cached_list`] never wait and may be stale. Linearizable reads are in
//! `registry`, and the server's own writes in `verbs::own`.

use crate::{audit::Auditor, flags::Config, metrics::Metrics, store, watchcache::WatchCache};
use api::{
    Object,
    catalog::{Catalog, GroupResource, Resource},
    meta::status::Status,
};
use serve::config_file::FileError;
use std::any::Any;
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use encryption::Encryption;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

/// The shared state. Lives in an `Arc`.
pub(crate) struct Server {
    config: Config,
    /// The watch cache of the main store, and through it that store.
    cache: Arc<WatchCache>,
    /// The same for Events, if they have their own store.
    events: Option<Arc<WatchCache>>,
    catalog: RwLock<Arc<Catalog>>,
    auditor: OnceLock<Arc<Auditor>>,
    encryption: Option<Arc<Encryption>>,
    metrics: Metrics,
    extensions: Extensions,
    served: tokio::sync::watch::Sender<u64>,
    event_lease: tokio::sync::Mutex<Option<(i64, Instant)>>,
    /// Cancelled when shutdown begins. `/readyz` fails from then on.
    stopping: CancellationToken,
    /// Cancelled when the server stops serving. Watches end then.
    draining: CancellationToken,
    /// Cancelled when bootstrap is done. `/readyz` may succeed from then on.
    started: CancellationToken,
}

impl Server {
    /// Creates the server state. `run` starts the watch cache.
    ///
    /// # Errors
    /// When the configuration of encryption at rest cannot be used.
    pub(crate) fn new(
        config: Config,
        kv: Arc<dyn store::Kv>,
        events: Option<Arc<dyn store::Kv>>,
        stopping: CancellationToken,
    ) -> Result<Arc<Self>, FileError> {
        let metrics = Metrics::new();
        let encryption = config.flags.encryption_provider_config.as_deref();
        let encryption =
            encryption.map(|path| Encryption::new(path, &config.prefix, metrics.encryption.clone()));
        let encryption = encryption.transpose()?;
        let cached = |kv: Arc<dyn store::Kv>, catalog: &Catalog| {
            let kv = store::encrypted::wrap(encryption.clone(), kv);
            WatchCache::new(kv, &config.prefix, catalog)
        };
        let served =
            Catalog::complete().serving(|r| config.serves(&r.group_version(), &r.plural, r.default_on));
        let catalog = Arc::new(served);
        let cache = cached(kv, &catalog);
        let events = events.map(|kv| cached(kv, &Catalog::complete().only(is_event)));
        Ok(Arc::new(Server {
            config,
            cache,
            events,
            catalog: RwLock::new(catalog),
            auditor: OnceLock::new(),
            encryption,
            metrics,
            extensions: Extensions::default(),
            served: Default::default(),
            event_lease: tokio::sync::Mutex::default(),
            stopping,
            draining: CancellationToken::new(),
            started: CancellationToken::new(),
        }))
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// The resources served now, CRDs included.
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.catalog.read().clone()
    }

    /// Replaces custom resources after a CRD was created, updated or deleted. Returns those without a successor.
    pub(crate) fn replace_resources(
        &self,
        old: &[Arc<Resource>],
        new: &[Arc<Resource>],
    ) -> Vec<Arc<Resource>> {
        let catalog = Arc::new(self.catalog().replacing(old, new));
        let is_removed =
            |old: &&Arc<Resource>| catalog.versions(&old.group, &old.plural).all(|r| r.prefix != old.prefix);
        let removed: Vec<_> = old.iter().filter(is_removed).cloned().collect();
        self.cache.register(&removed, new);
        *self.catalog.write() = catalog;
        removed
    }

    /// A built-in resource in its storage version.
    ///
    /// # Panics
    /// When there is no such built-in resource, which means that the caller misspelled a constant.
    pub(crate) fn resource(&self, group: &str, plural: &str) -> Arc<Resource> {
        let catalog = self.catalog();
        let resource = catalog.stored(group, plural).cloned();
        resource.unwrap_or_else(|| panic!("{plural}.{group} is not in the built-in catalog"))
    }

    pub(crate) fn cache(&self) -> &Arc<WatchCache> {
        &self.cache
    }

    /// The watch cache that holds a resource. It differs from [`Server::cache`] only for Events.
    pub(crate) fn cache_of(&self, r: &Resource) -> &Arc<WatchCache> {
        match &self.events {
            Some(events) if is_event(r) => events,
            _ => &self.cache,
        }
    }

    /// The watch caches of all stores.
    pub(crate) fn caches(&self) -> impl Iterator<Item = &Arc<WatchCache>> {
        std::iter::once(&self.cache).chain(&self.events)
    }

    /// Direct key-value access to the main store.
    pub(crate) fn kv(&self) -> &dyn store::Kv {
        self.cache.kv()
    }

    /// The store that holds a resource.
    pub(crate) fn kv_of(&self, r: &Resource) -> &dyn store::Kv {
        self.cache_of(r).kv()
    }

    /// Encryption at rest, if it is configured.
    pub(crate) fn encryption(&self) -> Option<&Arc<Encryption>> {
        self.encryption.as_ref()
    }

    /// The audit policy and its backends, if auditing is enabled.
    pub(crate) fn auditor(&self) -> Option<&Arc<Auditor>> {
        self.auditor.get()
    }

    /// Enables auditing. Only the first call has an effect.
    pub(crate) fn set_auditor(&self, auditor: Arc<Auditor>) {
        let _ = self.auditor.set(auditor);
    }

    /// The server's one value of type `T`, created on first use. Higher layers keep their state here, so that
    /// the server does not depend on them.
    pub(crate) fn extension<T: Any + Default + Send + Sync>(&self) -> &T {
        self.extensions.get()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The CRD revision that the catalog reflects; 0 until the CRDs have been read for the first time.
    pub(crate) fn served(&self) -> &tokio::sync::watch::Sender<u64> {
        &self.served
    }

    /// Whether the watch cache has finished its initial list and the CRDs in that list are served.
    pub(crate) fn has_synced(&self) -> bool {
        *self.served.borrow() > 0
    }

    /// Waits until [`Server::has_synced`].
    pub(crate) async fn wait_for_sync(&self) {
        // The sender is part of `self`, so the wait cannot fail.
        let _ = self.served.subscribe().wait_for(|served| *served > 0).await;
    }

    /// Cancelled when shutdown begins.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Cancelled when the server stops serving, after `--shutdown-delay-duration`.
    pub(crate) fn draining(&self) -> &CancellationToken {
        &self.draining
    }

    /// Cancelled when bootstrap is done. The token serves as a one-time signal.
    pub(crate) fn started(&self) -> &CancellationToken {
        &self.started
    }

    /// An object from the watch cache as it is now; never waits.
    pub(crate) fn cached_get(&self, r: &Resource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        self.cache_of(r).get(r, namespace, name).map(|entry| entry.object())
    }

    /// All objects of a resource, or of one namespace, from the watch cache as it is now; never waits.
    pub(crate) fn cached_list(&self, r: &Resource, namespace: Option<&str>) -> Vec<Arc<Object>> {
        let (entries, _) = self.cache_of(r).list(r, namespace.unwrap_or_default());
        entries.iter().map(|entry| entry.object()).collect()
    }

    /// The revision of the last change to a resource in the watch cache. An index built from
    /// [`Server::cached_list`] is up to date until this revision changes.
    pub(crate) fn cached_version(&self, r: &Resource) -> u64 {
        self.cache_of(r).version(r)
    }

    /// The store lease for an object that is written now: Events expire with one, other kinds have none (0).
    pub(crate) async fn store_lease(&self, r: &Resource) -> Result<i64, store::KvError> {
        if is_event(r) { self.event_lease().await } else { Ok(0) }
    }

    /// A store lease that expires after `--event-ttl`. All Events created within one minute share a lease.
    async fn event_lease(&self) -> Result<i64, store::KvError> {
        const LEASE_REUSE_DURATION: Duration = Duration::from_secs(60);
        let mut lease = self.event_lease.lock().await;
        if let Some((id, made)) = *lease
            && made.elapsed() < LEASE_REUSE_DURATION
        {
            return Ok(id);
        }
        let kv = self.events.as_ref().unwrap_or(&self.cache).kv();
        let id =
            kv.lease_grant((self.config.flags.event_ttl + LEASE_REUSE_DURATION).as_secs() as i64).await?;
        *lease = Some((id, Instant::now()));
        Ok(id)
    }
}

/// Whether a resource is the built-in Events, in either API group.
fn is_event(r: &Resource) -> bool {
    !r.custom && r.kind == "Event"
}

/// Preconditions for deleting an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Preconditions {
    pub(crate) uid: Option<String>,
    pub(crate) resource_version: Option<String>,
}

impl Preconditions {
    /// Checks the preconditions. The messages are upstream's, which name the kind rather than the resource.
    pub(crate) fn check(&self, r: &Resource, object: &Object) -> api::Result<()> {
        let fail = |what: &str, wanted: &str, found: &str, perhaps: &str| {
            let why = format!(
                "the {what} in the precondition ({wanted}) does not match the {what} in record ({found}). The object might \
                 have been {perhaps}"
            );
            Err(Status::conflict(&GroupResource::new(&r.group, &r.kind), object.name(), why))
        };
        match (&self.uid, &self.resource_version) {
            (Some(uid), _) if uid != object.uid() => {
                fail("UID", uid, object.uid(), "deleted and then recreated")
            }
            (_, Some(rv)) if rv != object.resource_version() => {
                fail("ResourceVersion", rv, object.resource_version(), "modified")
            }
            _ => Ok(()),
        }
    }
}

/// One value per type, in a list that only grows. A lookup takes no lock.
#[derive(Default)]
struct Extensions(OnceLock<Box<(Box<dyn Any + Send + Sync>, Extensions)>>);

impl Extensions {
    fn get<T: Any + Default + Send + Sync>(&self) -> &T {
        let (value, rest) = &**self.0.get_or_init(|| Box::new((Box::new(T::default()), Self::default())));
        value.downcast_ref().unwrap_or_else(|| rest.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    #[test]
    fn extensions_hold_one_value_per_type() {
        let extensions = Extensions::default();
        *extensions.get::<Mutex<u8>>().lock() = 1;
        *extensions.get::<Mutex<u16>>().lock() = 2;
        assert_eq!(*extensions.get::<Mutex<u8>>().lock(), 1);
        assert_eq!(*extensions.get::<Mutex<u16>>().lock(), 2);
    }
}
