//! Images: the results of converting a cached object to other versions with a conversion webhook.
//!
//! An object is converted once for all readers of a version, as in Kubernetes' per-version caches. Its images
//! are freed with its cache entry.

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
pub(crate) enum Image<T> {
    Ready(T),
    /// A conversion call is in flight.
    Pending(Call),
    Absent,
}

/// An object's state in all versions: at most one image for each version that its definition serves.
#[derive(Debug)]
pub(super) struct Images<T> {
    /// The apiVersion of the unconverted object.
    own: String,
    others: Mutex<Vec<(String, Slot<T>)>>,
}

#[derive(Debug)]
enum Slot<T> {
    Ready(T),
    /// A weak reference, so that the call is cancelled when no request waits for it.
    Pending(WeakShared<Work>),
}

impl<T: Clone> Images<T> {
    pub(super) fn new(own: &str) -> Self {
        Self { own: own.to_owned(), others: Mutex::default() }
    }

    /// Returns the object in `version`. `own` is the unconverted object.
    pub(super) fn get(&self, version: &str, own: &T) -> Image<T> {
        if self.own == version {
            return Image::Ready(own.clone());
        }
        let others = self.others.lock();
        match others.iter().find(|(other, _)| other == version) {
            Some((_, Slot::Ready(image))) => Image::Ready(image.clone()),
            Some((_, Slot::Pending(call))) => call.upgrade().map_or(Image::Absent, Image::Pending),
            None => Image::Absent,
        }
    }

    pub(super) fn expect(&self, version: &str, call: &Call) {
        if let Some(call) = call.downgrade() {
            self.set(version, Slot::Pending(call));
        }
    }

    pub(super) fn keep(&self, version: &str, image: T) {
        self.set(version, Slot::Ready(image));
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
    fn a_call_is_known_as_long_as_somebody_waits() {
        let images = Images::new("v1");
        assert!(matches!(images.get("v1", &1), Image::Ready(1)));
        assert!(matches!(images.get("v2", &1), Image::Absent));
        let call = shared(std::future::pending());
        images.expect("v2", &call);
        assert!(matches!(images.get("v2", &1), Image::Pending(same) if same.ptr_eq(&call)));
        drop(call);
        assert!(matches!(images.get("v2", &1), Image::Absent));
        images.keep("v2", 2);
        assert!(matches!(images.get("v2", &1), Image::Ready(2)));
        assert!(matches!(images.get("v1", &1), Image::Ready(1)));
    }
}
