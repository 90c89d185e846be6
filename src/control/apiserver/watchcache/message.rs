//! The protobuf message of a cached object: encoded on first use, and shared by lists, gets and watches.
//!
//! A message is kept only while it is in use, and all kept messages together stay below [`MAX_CACHED_BYTES`]. Beyond
//! that, each reader encodes the message again.

use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Maximum bytes of kept messages in this process: those of about 25,000 pods.
const MAX_CACHED_BYTES: usize = 64 << 20;

static CACHED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The place for an object's message.
#[derive(Debug, Default)]
pub(super) struct Message(Mutex<Option<Box<Cached>>>);

#[derive(Debug)]
struct Cached {
    bytes: Arc<[u8]>,
    /// Whether the message was used since the last sweep.
    used: bool,
}

impl Message {
    /// Returns the kept message, or the result of `encode`. Concurrent readers wait for one encoding.
    pub(super) fn get(&self, encode: impl FnOnce() -> Option<Vec<u8>>) -> Option<Arc<[u8]>> {
        let mut place = self.0.lock();
        if let Some(kept) = &mut *place {
            kept.used = true;
            return Some(kept.bytes.clone());
        }
        let bytes: Arc<[u8]> = encode()?.into();
        let add = |kept: usize| Some(kept + bytes.len()).filter(|total| *total <= MAX_CACHED_BYTES);
        if CACHED_BYTES.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok() {
            *place = Some(Box::new(Cached { bytes: bytes.clone(), used: true }));
        }
        Some(bytes)
    }

    /// Frees the message if it was not used since the last sweep.
    pub(super) fn sweep(&self) {
        self.0.lock().take_if(|kept| !std::mem::take(&mut kept.used));
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl Drop for Cached {
    fn drop(&mut self) {
        CACHED_BYTES.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_kept_while_it_is_used_and_fits_the_budget() {
        let message = Message::default();
        let is_kept = || message.get(|| None).is_some();
        message.get(|| Some(vec![0; MAX_CACHED_BYTES + 1])).unwrap();
        assert!(!is_kept());
        message.get(|| Some(vec![0; 9])).unwrap();
        for _ in 0..3 {
            message.sweep();
            assert!(is_kept());
        }
        message.sweep();
        message.sweep();
        assert!(!is_kept());
    }
}
