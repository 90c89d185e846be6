//! Interns bytes that many objects of a resource have in common: labels, field names and parts of their JSON.
//!
//! Unused parts stay proportional to the parts in use, however fast objects change.

use platform::hash::HashSet;
use std::sync::Arc;

/// Bookkeeping overhead per part, in bytes.
const OVERHEAD: usize = 48;
/// The pool sweeps once the bytes added since the last sweep exceed both this number and the bytes that were
/// in use then.
const SLACK: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Pool {
    parts: HashSet<Arc<[u8]>>,
    /// Bytes in use at the last sweep. `added` counts the bytes added since.
    kept: usize,
    added: usize,
}

impl Pool {
    /// Returns the shared copy of these bytes.
    pub(super) fn share(&mut self, bytes: &[u8]) -> Arc<[u8]> {
        if let Some(part) = self.parts.get(bytes) {
            return part.clone();
        }
        if self.added > self.kept.max(SLACK) {
            self.sweep();
        }
        let part: Arc<[u8]> = bytes.into();
        self.added += part.len() + OVERHEAD;
        self.parts.insert(part.clone());
        part
    }

    /// Frees the parts that are no longer used.
    pub(super) fn sweep(&mut self) {
        self.parts.retain(|part| Arc::strong_count(part) > 1);
        self.parts.shrink_to(2 * self.parts.len());
        self.kept = self.parts.iter().map(|part| part.len() + OVERHEAD).sum();
        self.added = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_parts_are_evicted() {
        let mut pool = Pool::default();
        let used = pool.share(b"used");
        for number in 0..100_000_u64 {
            pool.share(&number.to_le_bytes());
            assert!(pool.parts.len() <= SLACK / OVERHEAD);
        }
        pool.sweep();
        assert_eq!(pool.parts.len(), 1);
        assert!(Arc::ptr_eq(&used, &pool.share(b"used")));
    }
}
