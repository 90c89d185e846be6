//! The conditional writes that every verb uses: upstream's storage `Create` and `GuaranteedUpdate`. The verbs
//! plan the change.
//!
//! Invariants:
//! - An object is written only over the state that its change was planned on. After a conflict, it is planned
//!   again.
//! - A write with an unknown outcome is reported as a timeout and not retried.
//! - An update that a full store refuses is planned once more, on the stored object, and may then use the reserve.
//! - An object's allocations and epochs are written in the same transaction as the object, unless the
//!   resource has a store of its own.

use super::full_store;
use crate::{
    admission::scope::Scope,
    conversion,
    registry::{current, decode, encode, fetch},
    store::{self, Compare, Done, Extra, Form, KeyValue, Kv, Op, OpResult, Txn, keys::key, reserve},
};
use api::{Object, codec::depth::check_storable, meta::status::Status};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::Value;
use std::{mem::take, sync::Arc, time::Duration};

/// Maximum attempts at a change before the client is asked to retry later.
const MAX_ATTEMPTS: usize = 200;
/// Maximum backoff after a conflict on a key that many objects share.
const MAX_BACKOFF: Duration = Duration::from_millis(20);

/// One object to write.
pub(crate) struct Target<'a> {
    pub(super) scope: &'a Scope<'a>,
    pub(super) name: &'a str,
}

/// What to do with an object.
#[derive(Debug)]
pub(crate) enum Plan {
    /// Write the object.
    Put(Box<Object>, Extra),
    /// Write the object with this merge patch, which is applied without copying the object.
    Merge(Value),
    /// Delete the object. Holds its last state.
    Delete(Box<Object>, Extra),
    /// Leave the object unchanged.
    Keep,
}

/// What was done with an object.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The object was written. Holds it with its new resourceVersion, and its stored value.
    Written(Object, Bytes),
    /// The object was deleted. Holds its last state, with the revision of the deletion.
    Deleted(Object),
    /// The object is unchanged.
    Kept(Object),
}

impl Outcome {
    /// The object of any outcome.
    pub(crate) fn object(self) -> Object {
        match self {
            Outcome::Written(object, _) | Outcome::Deleted(object) | Outcome::Kept(object) => object,
        }
    }

    fn at(self, revision: u64) -> Self {
        match self {
            Outcome::Written(object, value) => Outcome::Written(with_revision(object, revision), value),
            Outcome::Deleted(object) => Outcome::Deleted(with_revision(object, revision)),
            kept @ Outcome::Kept(_) => kept,
        }
    }
}

/// A change that is planned on an object's current state, and planned again if that state turns out to be
/// stale.
pub(crate) trait Change: Sync {
    /// Whether the change only deletes, so that it can be planned without a readable object.
    const REMOVES: bool = false;

    /// Decides what to do with the object.
    fn plan(&self, current: &Object) -> impl Future<Output = api::Result<Plan>> + Send;
}

/// [`Change`] as a trait object; not by `async_trait`, for the reason given at admission's `DynPlugin`.
pub(crate) trait DynChange: Sync {
    fn removes(&self) -> bool;
    fn plan<'a>(&'a self, current: &'a Object) -> BoxFuture<'a, api::Result<Plan>>;
}

impl<C: Change> DynChange for C {
    fn removes(&self) -> bool {
        C::REMOVES
    }

    fn plan<'a>(&'a self, current: &'a Object) -> BoxFuture<'a, api::Result<Plan>> {
        Box::pin(Change::plan(self, current))
    }
}

impl Target<'_> {
    fn key(&self) -> String {
        key(self.scope.server.config(), self.scope.resource, self.scope.namespace, self.name)
    }

    fn kv(&self) -> &dyn Kv {
        self.scope.server.kv_of(self.scope.resource)
    }

    fn not_found(&self) -> Status {
        Status::not_found(&self.scope.resource.group_resource(), self.name)
    }

    /// Writes a new object, sets its resourceVersion and returns its stored value. `value` is the encoded
    /// object, if the caller has it. Returns `None` if an extra compare failed, so that the caller plans
    /// again.
    pub(crate) async fn insert(
        &self,
        object: &mut Object,
        value: Option<Bytes>,
        extra: Extra,
    ) -> api::Result<Option<Bytes>> {
        let exists = || Status::already_exists(&self.scope.resource.group_resource(), self.name);
        let value = match value {
            Some(value) => value,
            None => self.encode(object).await?,
        };
        if self.scope.dry_run {
            let (found, _) = store::get(self.kv(), &self.key()).await?;
            return if found.is_some() { Err(exists()) } else { Ok(Some(value)) };
        }
        let put = Op::Put { key: self.key(), value: value.clone(), lease: self.lease().await? };
        let has_one_compare = extra.compare.is_empty() && self.scope.fence.is_none();
        let mut again =
            full_store::share_of_create(self.scope, object).map(|share| (put.clone(), extra.clone(), share));
        let mut write = (put, extra);
        let done = loop {
            match (self.commit(0, write.0, write.1).await, again.take()) {
                (Err(status), Some((put, mut extra, share))) if reserve::is_refusal(&status) => {
                    extra.compare.push(share.compare());
                    write = (put, extra);
                }
                (committed, _) => break committed?.0,
            }
        };
        if done.succeeded {
            object.set_resource_version(&done.revision.to_string());
            return Ok(Some(value));
        }
        let is_taken = has_one_compare || store::get(self.kv(), &self.key()).await?.0.is_some();
        if is_taken { Err(exists()) } else { Ok(None) }
    }

    /// Plans and commits a change, and retries on conflicts.
    pub(crate) async fn guaranteed_update(&self, change: &dyn DynChange) -> api::Result<Outcome> {
        let Scope { server, resource, namespace, .. } = *self.scope;
        let cached = server.cache_of(resource).get(resource, namespace, self.name);
        // The commit shows whether the cached object was stale. A dry run has no commit, so it reads the store.
        let mut guess = cached
            .filter(|entry| !self.scope.dry_run && !self.keeps_version() && !entry.is_damaged())
            .and_then(|entry| Some((conversion::cached_conversion(resource, &entry)?, entry.revision)));
        let mut is_full = false;
        for _ in 0..MAX_ATTEMPTS {
            let cached = guess.is_some();
            let mut is_corrupt = false;
            let (current, revision, stored) = match guess.take() {
                Some((current, revision)) => (current, revision, KeyValue::default()),
                None => {
                    let kv = fetch(server, resource, namespace, self.name).await?;
                    is_corrupt = change.removes() && !kv.is_encrypted() && kv.object().is_err();
                    let current = if is_corrupt { self.placeholder(&kv) } else { self.current(&kv).await? };
                    (current, kv.mod_revision, kv)
                }
            };
            let old = is_full.then(|| current.clone());
            let (op, mut extra, outcome) = match change.plan(&current).await {
                Ok(Plan::Keep) if cached && self.is_latest(revision).await => {
                    return Ok(Outcome::Kept(current));
                }
                // The cached object may be stale, so an error or a no-op must be confirmed against the store.
                Err(_) | Ok(Plan::Keep) if cached => continue,
                Err(status) => return Err(status),
                // A damaged object cannot wait for finalizers.
                Ok(Plan::Put(..)) if is_corrupt && !self.scope.dry_run => {
                    (Op::Delete { key: self.key() }, Extra::default(), Outcome::Deleted(current))
                }
                Ok(Plan::Keep) => match self.reencode_if_outdated(&current, &stored).await? {
                    Some(value) => self.put(current, value, Extra::default()).await?,
                    None => return Ok(Outcome::Kept(current)),
                },
                Ok(Plan::Put(object, extra)) => {
                    // The tree is large, and many requests wait for the store at once.
                    drop(current);
                    let value = self.encode(&object).await?;
                    self.put(*object, value, extra).await?
                }
                Ok(Plan::Merge(patch)) => {
                    let object = Object::try_from(api::patch::merge(current.into_value(), &patch)?)?;
                    let value = self.encode(&object).await?;
                    self.put(object, value, Extra::default()).await?
                }
                Ok(Plan::Delete(last, extra)) => {
                    (Op::Delete { key: self.key() }, extra, Outcome::Deleted(*last))
                }
            };
            if self.scope.dry_run {
                return Ok(outcome);
            }
            let share = old.and_then(|old| self.share_of_reserve(&old, &stored, &outcome));
            extra.compare.extend(share.map(reserve::Share::compare));
            let (done, found) = match self.commit(revision, op, extra).await {
                Err(status) if !is_full && reserve::is_refusal(&status) => {
                    is_full = true;
                    continue;
                }
                committed => committed?,
            };
            if done.succeeded {
                return Ok(outcome.at(done.revision));
            }
            let kv = found.ok_or_else(|| self.not_found())?;
            if kv.mod_revision == revision {
                // One of the extra compares failed: plan again on the same state.
                tokio::time::sleep(MAX_BACKOFF.mul_f64(rand::random())).await;
            }
        }
        Err(Status::server_timeout(&resource.group_resource(), "update", 1))
    }

    /// The share of a full store's reserve that a change of `old` may use.
    fn share_of_reserve(&self, old: &Object, stored: &KeyValue, outcome: &Outcome) -> Option<reserve::Share> {
        let Outcome::Written(new, value) = outcome else { return Some(reserve::Share::All) };
        full_store::Update { old, new, old_bytes: stored.value.len(), new_bytes: value.len() }
            .share(self.scope)
    }

    /// The write of an object that is encoded as `value`, and its outcome.
    async fn put(&self, object: Object, value: Bytes, extra: Extra) -> api::Result<(Op, Extra, Outcome)> {
        let lease = if self.scope.dry_run { 0 } else { self.lease().await? };
        Ok((Op::Put { key: self.key(), value: value.clone(), lease }, extra, Outcome::Written(object, value)))
    }

    /// Whether to change the object in the version in which it is stored, which avoids calling a conversion
    /// webhook. This is done only for the server's own changes, which are valid in any version.
    fn keeps_version(&self) -> bool {
        self.scope.user.is_none() && self.scope.resource.webhook().is_some()
    }

    async fn current(&self, kv: &KeyValue) -> api::Result<Object> {
        if self.keeps_version() {
            decode(kv)
        } else {
            current(self.scope.server, self.scope.resource, self.scope.namespace, self.name, kv).await
        }
    }

    /// An object with only a name, which admission sees instead of a damaged value.
    fn placeholder(&self, kv: &KeyValue) -> Object {
        let mut object = Object::new(&self.scope.resource.group_version(), &self.scope.resource.kind);
        object.set_meta("name", self.name);
        if self.scope.resource.namespaced {
            object.set_meta("namespace", self.scope.namespace);
        }
        with_revision(object, kv.mod_revision)
    }

    /// Encodes an object for the store. Custom resources are converted to the storage version.
    pub(crate) async fn encode(&self, object: &Object) -> api::Result<Bytes> {
        let r = self.scope.resource;
        let checked = |object: &Object| check_storable(object).map(|()| encode(object));
        if !r.custom || r.version == r.storage.version || self.keeps_version() {
            return checked(object);
        }
        checked(&conversion::object(self.scope.server, r, &r.storage.version, object.clone()).await?)
    }

    /// Whether `revision` is still the object's latest once the cache has caught up with all acknowledged
    /// writes. Always `false` if the stored value may be in an outdated form: for custom resources, whose CRD
    /// may have changed, and for encrypted objects.
    async fn is_latest(&self, revision: u64) -> bool {
        let cache = self.scope.server.cache_of(self.scope.resource);
        !self.scope.resource.custom
            && !self.kv().may_be_outdated(&self.key())
            && cache.wait_until_fresh().await.is_ok()
            && cache
                .get(self.scope.resource, self.scope.namespace, self.name)
                .is_some_and(|entry| entry.revision == revision)
    }

    /// Re-encodes an unchanged object; returns `None` if the stored value is already current. Clients rewrite
    /// objects to migrate them to a new storage version or a new encryption key.
    async fn reencode_if_outdated(&self, object: &Object, stored: &KeyValue) -> api::Result<Option<Bytes>> {
        let r = self.scope.resource;
        let is_outdated = stored.form == Form::Outdated;
        let stored = &stored.value;
        if is_outdated && !self.scope.dry_run {
            return self.encode(object).await.map(Some);
        }
        if !r.custom || self.scope.dry_run || self.keeps_version() {
            return Ok(None);
        }
        // A round trip through a conversion webhook may change the object, so compare only the version.
        let is_moved =
            || Object::from_slice(stored).is_ok_and(|old| old.api_version() == r.storage.api_version());
        if r.webhook().is_some() && !r.is_storage() && is_moved() {
            return Ok(None);
        }
        // The stored fields may have another order.
        let differs = |value: &Bytes| {
            value != stored && Object::from_slice(value).ok() != Object::from_slice(stored).ok()
        };
        Ok(Some(self.encode(object).await?).filter(differs))
    }

    /// Runs one transaction on the object's key. A failed update also returns the key's current value. A create
    /// does not, because it rarely fails, and the store puts fewer transactions into a batch if they may read.
    async fn commit(&self, revision: u64, op: Op, extra: Extra) -> api::Result<(Done, Option<KeyValue>)> {
        let server = self.scope.server;
        let key = self.key();
        let Extra { mut compare, mut then } = extra;
        compare.extend(self.scope.fence.map(|fence| fence.compare(server.config())));
        let mut epoch = Vec::from_iter(self.scope.fence.map(|fence| fence.read(server.config())));
        if !compare.is_empty() && !Arc::ptr_eq(server.cache_of(self.scope.resource), server.cache()) {
            // No transaction spans stores, so the epoch and the quotas are settled first, in the main store.
            let first =
                Txn { compare: take(&mut compare), then: take(&mut then), otherwise: take(&mut epoch) };
            let done = server.kv().txn(first).await?;
            if !done.succeeded {
                self.check_epoch(done.results.first())?;
                let (found, _) = store::get(self.kv(), &key).await?;
                return Ok((done, found));
            }
        }
        let read = if revision > 0 { Some(Op::Get { key: key.clone() }) } else { None };
        compare.insert(0, Compare::ModRevision { key, revision });
        then.insert(0, op);
        let done =
            self.kv().txn(Txn { compare, then, otherwise: read.into_iter().chain(epoch).collect() }).await?;
        if done.succeeded {
            return Ok((done, None));
        }
        let mut results = done.results.iter();
        let read_result = if revision > 0 { results.next() } else { None };
        let found = match read_result {
            Some(OpResult::Get(kv)) => kv.clone(),
            _ => None,
        };
        self.check_epoch(results.next())?;
        Ok((done, found))
    }

    /// Fails if the epoch that a failed transaction read is not the one that the client claims.
    fn check_epoch(&self, read: Option<&OpResult>) -> api::Result<()> {
        match (self.scope.fence, read) {
            (Some(fence), Some(OpResult::Get(epoch))) => fence.check(epoch.as_ref()),
            _ => Ok(()),
        }
    }

    /// The store lease with which the object expires, or 0.
    async fn lease(&self) -> api::Result<i64> {
        Ok(self.scope.server.store_lease(self.scope.resource).await?)
    }
}

fn with_revision(mut object: Object, revision: u64) -> Object {
    object.set_resource_version(&revision.to_string());
    object
}
