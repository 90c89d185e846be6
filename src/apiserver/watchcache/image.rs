//! An object's state in other versions, as a webhook converted it. Kept with the state: it is converted once for all
//! readers of a version, as Kubernetes' cache for each version does it, and forgotten with the state.

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};

use parking_lot::Mutex;

type Work = BoxFuture<'static, api::Result<()>>;
/// A call that converts several objects, for everybody who waits for one of them.
pub(crate) type Call = Shared<Work>;

/// An object's state in one version.
#[derive(Debug)]
pub(crate) enum Image<T> {
    Ready(T),
    /// Somebody's call is under way.
    Pending(Call),
    Absent,
}

/// An object's state in all versions: at most one image for each version that its definition serves.
#[derive(Debug)]
pub(super) struct Images<T> {
    /// apiVersion of the state itself.
    own: String,
    others: Mutex<Vec<(String, Slot<T>)>>,
}

#[derive(Debug)]
enum Slot<T> {
    Ready(T),
    /// Without its waiters the call ends.
    Pending(WeakShared<Work>),
}

impl<T: Clone> Images<T> {
    pub(super) fn new(own: &str) -> Self {
        Self { own: own.to_owned(), others: Mutex::default() }
    }

    /// The state in a version; `own` is the state itself.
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

/// Makes a call that several can wait for.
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
