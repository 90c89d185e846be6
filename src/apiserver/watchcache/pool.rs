//! Bytes that many objects of a resource have in common, kept once: labels, names of fields, parts of their JSON.
//!
//! Keeps true: what no object uses any more is in proportion to what is in use, however fast objects change.

use foldhash::HashSet;
use std::sync::Arc;

/// Bytes that it takes to keep a part, beside its own.
const OVERHEAD: usize = 48;
/// Bytes that may be added between two sweeps, however few are in use.
const SLACK: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Pool {
    parts: HashSet<Arc<[u8]>>,
    /// Bytes that were in use at the last sweep, and those added since.
    kept: usize,
    added: usize,
}

impl Pool {
    /// The one copy of these bytes.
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

    /// Lets go of what nobody uses.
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
    fn only_what_is_in_use_stays() {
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
