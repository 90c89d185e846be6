//! The conditional writes that every verb goes through: upstream's `Create` and `GuaranteedUpdate` of the storage.
//!
//! Keeps true: an object is written only over the state its change was planned on; a plan is made again when
//! somebody else was faster; a write of unknown outcome is reported as a timeout and not repeated; operations
//! that belong to an object (allocations, epochs) are in the same transaction as the object. What a change
//! should be is left to the verbs.

use super::Scope;
use crate::{
    crd::conversion,
    registry::{current, decode, encode, fetch},
    store::{self, Compare, Done, Extra, Form, KeyValue, Op, OpResult, Txn, keys::key},
};
use api::{Object, meta::status::Status};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;

/// How often a change is planned again before its caller is told to try later.
const ATTEMPTS: usize = 200;
/// The longest pause after a lost race for something that many objects share.
const PAUSE: Duration = Duration::from_millis(20);

/// One object to write.
pub(crate) struct Target<'a> {
    pub(super) scope: &'a Scope<'a>,
    pub(super) name: &'a str,
}

/// What to do with an object.
#[derive(Debug)]
pub(crate) enum Plan {
    /// Write it.
    Put(Box<Object>, Extra),
    /// Delete it; this is its last state.
    Delete(Box<Object>, Extra),
    /// Leave it as it is.
    Keep,
}

/// What was done with an object.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// It was written; with its new resourceVersion.
    Written(Object),
    /// It was deleted; its last state, with the revision of its end.
    Deleted(Object),
    /// It is as it was.
    Kept(Object),
}

impl Outcome {
    /// The object, whatever happened.
    pub(crate) fn object(self) -> Object {
        match self {
            Outcome::Written(object) | Outcome::Deleted(object) | Outcome::Kept(object) => object,
        }
    }

    fn at(self, revision: u64) -> Self {
        match self {
            Outcome::Written(object) => Outcome::Written(stamped(object, revision)),
            Outcome::Deleted(object) => Outcome::Deleted(stamped(object, revision)),
            kept @ Outcome::Kept(_) => kept,
        }
    }
}

/// A change of an object, planned on its current state; planned again when that state turns out to be old.
pub(crate) trait Change: Sync {
    /// Says what to do with the object.
    fn plan(&self, current: &Object) -> impl Future<Output = api::Result<Plan>> + Send;
}

/// [`Change`] as a trait object; not by `async_trait`, for the reason given at admission's `DynPlugin`.
pub(crate) trait DynChange: Sync {
    fn plan<'a>(&'a self, current: &'a Object) -> BoxFuture<'a, api::Result<Plan>>;
}

impl<C: Change> DynChange for C {
    fn plan<'a>(&'a self, current: &'a Object) -> BoxFuture<'a, api::Result<Plan>> {
        Box::pin(Change::plan(self, current))
    }
}

impl Target<'_> {
    fn key(&self) -> String {
        key(self.scope.server.config(), self.scope.resource, self.scope.namespace, self.name)
    }

    fn not_found(&self) -> Status {
        Status::not_found(&self.scope.resource.group_resource(), self.name)
    }

    /// Writes a new object, encoded already if `value` says so, gives it its resourceVersion and returns it as it is stored;
    /// `None` when one of the extra compares failed: plan again.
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
            let (found, _) = store::get(self.scope.server.kv(), &self.key()).await?;
            return if found.is_some() { Err(exists()) } else { Ok(Some(value)) };
        }
        let put = Op::Put { key: self.key(), value: value.clone(), lease: self.lease().await? };
        let (done, found) = self.commit(0, put, extra).await?;
        if done.succeeded {
            object.set_resource_version(&done.revision.to_string());
            return Ok(Some(value));
        }
        if done.results.is_empty() || found.is_some() { Err(exists()) } else { Ok(None) }
    }

    /// Plans and does a change, again until nobody was faster.
    pub(crate) async fn guaranteed_update(&self, change: &dyn DynChange) -> api::Result<Outcome> {
        let Scope { server, resource, namespace, .. } = *self.scope;
        let cached = server.cache().get(resource, namespace, self.name);
        let mut guess = cached
            .filter(|entry| !self.keeps_version() && !entry.is_damaged())
            .and_then(|entry| Some((conversion::at_hand(resource, &entry)?, entry.revision)));
        for _ in 0..ATTEMPTS {
            let cached = guess.is_some();
            let (current, revision, stored) = match guess.take() {
                Some((current, revision)) => (current, revision, KeyValue::default()),
                None => {
                    let kv = fetch(server, resource, namespace, self.name).await?;
                    (self.current(&kv).await?, kv.mod_revision, kv)
                }
            };
            let (op, extra, outcome) = match change.plan(&current).await {
                Ok(Plan::Keep) if cached && self.is_latest(revision).await => {
                    return Ok(Outcome::Kept(current));
                }
                // Planned on what the cache had, which may be old: only the store's state can refuse.
                Err(_) | Ok(Plan::Keep) if cached => continue,
                Err(status) => return Err(status),
                Ok(Plan::Keep) => match self.renewed(&current, &stored).await? {
                    Some(value) => {
                        let put = Op::Put { key: self.key(), value, lease: self.lease().await? };
                        (put, Extra::default(), Outcome::Written(current))
                    }
                    None => return Ok(Outcome::Kept(current)),
                },
                Ok(Plan::Delete(last, _)) if self.scope.dry_run => return Ok(Outcome::Deleted(*last)),
                Ok(Plan::Put(object, extra)) => {
                    let value = self.encode(&object).await?;
                    if self.scope.dry_run {
                        return Ok(Outcome::Written(*object));
                    }
                    let put = Op::Put { key: self.key(), value, lease: self.lease().await? };
                    (put, extra, Outcome::Written(*object))
                }
                Ok(Plan::Delete(last, extra)) => {
                    (Op::Delete { key: self.key() }, extra, Outcome::Deleted(*last))
                }
            };
            let (done, found) = self.commit(revision, op, extra).await?;
            if done.succeeded {
                return Ok(outcome.at(done.revision));
            }
            let kv = found.ok_or_else(|| self.not_found())?;
            if kv.mod_revision == revision {
                // One of the extra compares failed: plan again on the same state.
                tokio::time::sleep(PAUSE.mul_f64(rand::random())).await;
            }
        }
        Err(Status::server_timeout(&resource.group_resource(), "update", 1))
    }

    /// Whether the object is changed in the version in which it is stored, because only a webhook could convert it.
    /// The server's own changes fit any version.
    fn keeps_version(&self) -> bool {
        self.scope.user.is_none() && self.scope.resource.webhook().is_some()
    }

    async fn current(&self, kv: &KeyValue) -> api::Result<Object> {
        match self.keeps_version() {
            true => decode(kv),
            false => {
                current(self.scope.server, self.scope.resource, self.scope.namespace, self.name, kv).await
            }
        }
    }

    /// An object as it is stored: custom resources in the storage version.
    pub(crate) async fn encode(&self, object: &Object) -> api::Result<Bytes> {
        let r = self.scope.resource;
        if !r.custom || r.version == r.storage.version || self.keeps_version() {
            return Ok(encode(object));
        }
        conversion::object(self.scope.server, r, &r.storage.version, object.clone()).await.map(|o| encode(&o))
    }

    /// Whether this revision is still the latest in the cache, once that has caught up with all acknowledged writes.
    /// Never where the store may hold the object in an older form: custom resources, whose definition may have changed, and
    /// encrypted ones.
    async fn is_latest(&self, revision: u64) -> bool {
        let cache = self.scope.server.cache();
        !self.scope.resource.custom
            && !self.scope.server.kv().may_be_outdated(&self.key())
            && cache.fresh().await.is_ok()
            && cache
                .get(self.scope.resource, self.scope.namespace, self.name)
                .is_some_and(|entry| entry.revision == revision)
    }

    /// An unchanged object as it is stored today, unless it is stored like that: clients write objects again to move them
    /// to a new storage version, or to a new key of encryption at rest.
    async fn renewed(&self, object: &Object, stored: &KeyValue) -> api::Result<Option<Bytes>> {
        let (r, is_outdated, stored) = (self.scope.resource, stored.form == Form::Outdated, &stored.value);
        if is_outdated && !self.scope.dry_run {
            return self.encode(object).await.map(Some);
        }
        if !r.custom || self.scope.dry_run || self.keeps_version() {
            return Ok(None);
        }
        // What a webhook converts there and back again may differ: the version alone decides.
        let is_moved =
            || Object::from_slice(stored).is_ok_and(|old| old.api_version() == r.storage.api_version());
        if r.webhook().is_some() && !r.is_storage() && is_moved() {
            return Ok(None);
        }
        // Earlier releases wrote the fields in another order.
        let differs = |value: &Bytes| {
            value != stored && Object::from_slice(value).ok() != Object::from_slice(stored).ok()
        };
        Ok(Some(self.encode(object).await?).filter(differs))
    }

    /// One transaction on the object's key; when it did not succeed, with what the key holds. A create without
    /// other compares reads nothing: it can only fail because the key exists.
    async fn commit(&self, revision: u64, op: Op, extra: Extra) -> api::Result<(Done, Option<KeyValue>)> {
        let key = self.key();
        let mut compare = vec![Compare::ModRevision { key: key.clone(), revision }];
        compare.extend(extra.compare);
        compare.extend(self.scope.fence.map(|fence| fence.compare(self.scope.server.config())));
        let then = [op].into_iter().chain(extra.then).collect();
        let mut otherwise =
            if revision == 0 && compare.len() == 1 { Vec::new() } else { vec![Op::Get { key }] };
        otherwise.extend(self.scope.fence.map(|fence| fence.read(self.scope.server.config())));
        let done = self.scope.server.kv().txn(Txn { compare, then, otherwise }).await?;
        if done.succeeded {
            return Ok((done, None));
        }
        if let (Some(fence), Some(OpResult::Get(epoch))) = (self.scope.fence, done.results.get(1)) {
            fence.check(epoch.as_ref())?;
        }
        let found = done.results.first().and_then(|r| match r {
            OpResult::Get(kv) => kv.clone(),
            _ => None,
        });
        Ok((done, found))
    }

    /// Events are kept for a while only: they hang on a store lease.
    async fn lease(&self) -> api::Result<i64> {
        if self.scope.resource.kind != "Event" {
            return Ok(0);
        }
        Ok(self.scope.server.event_lease().await?)
    }
}

fn stamped(mut object: Object, revision: u64) -> Object {
    object.set_resource_version(&revision.to_string());
    object
}
