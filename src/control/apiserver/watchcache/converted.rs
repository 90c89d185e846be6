//! The results of converting a cached object to other versions with a conversion webhook.
//!
//! An object is converted once for all readers of a version, as in Kubernetes' per-version caches. The results
//! are freed with its cache entry.

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};

use parking_lot::Mutex;

type Work = BoxFuture<'static, api::Result<()>>;
/// A webhook call that converts several objects, shared by all requests that wait for one of them.
pub(crate) type Call = Shared<Work>;

/// An object's state in one version.
#[derive(Debug)]
pub(crate) enum Converted<T> {
    Ready(T),
    /// A conversion call is in flight.
    Pending(Call),
    Absent,
}

/// An object's state in all versions: at most one result for each version that its definition serves.
#[derive(Debug)]
pub(super) struct ConvertedVersions<T> {
    /// The apiVersion of the unconverted object.
    own: String,
    others: Mutex<Vec<(String, Slot<T>)>>,
    /// In a converted object, the bytes of its source. A list's budget counts those for as long as they exist.
    pub(super) source: Bytes,
}

#[derive(Debug)]
enum Slot<T> {
    Ready(T),
    /// A weak reference, so that the call is cancelled when no request waits for it.
    Pending(WeakShared<Work>),
}

impl<T: Clone> ConvertedVersions<T> {
    pub(super) fn new(own: &str) -> Self {
        Self { own: own.to_owned(), others: Mutex::default(), source: Bytes::new() }
    }

    /// Returns the object in `version`. `own` is the unconverted object.
    pub(super) fn get(&self, version: &str, own: &T) -> Converted<T> {
        if self.own == version {
            return Converted::Ready(own.clone());
        }
        let others = self.others.lock();
        match others.iter().find(|(other, _)| other == version) {
            Some((_, Slot::Ready(converted))) => Converted::Ready(converted.clone()),
            Some((_, Slot::Pending(call))) => call.upgrade().map_or(Converted::Absent, Converted::Pending),
            None => Converted::Absent,
        }
    }

    pub(super) fn expect(&self, version: &str, call: &Call) {
        if let Some(call) = call.downgrade() {
            self.set(version, Slot::Pending(call));
        }
    }

    pub(super) fn insert(&self, version: &str, converted: T) {
        self.set(version, Slot::Ready(converted));
    }

    fn set(&self, version: &str, slot: Slot<T>) {
        let mut others = self.others.lock();
        match others.iter_mut().find(|(other, _)| other == version) {
            Some((_, known)) => *known = slot,
            None => others.push((version.to_owned(), slot)),
        }
    }
}

/// Wraps a conversion so that several requests can wait for it.
pub(crate) fn shared(work: impl Future<Output = api::Result<()>> + Send + 'static) -> Call {
    work.boxed().shared()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conversion_stays_pending_while_it_has_a_waiter() {
        let versions = ConvertedVersions::new("v1");
        assert!(matches!(versions.get("v1", &1), Converted::Ready(1)));
        assert!(matches!(versions.get("v2", &1), Converted::Absent));
        let call = shared(std::future::pending());
        versions.expect("v2", &call);
        assert!(matches!(versions.get("v2", &1), Converted::Pending(same) if same.ptr_eq(&call)));
        drop(call);
        assert!(matches!(versions.get("v2", &1), Converted::Absent));
        versions.insert("v2", 2);
        assert!(matches!(versions.get("v2", &1), Converted::Ready(2)));
        assert!(matches!(versions.get("v1", &1), Converted::Ready(1)));
    }
}
