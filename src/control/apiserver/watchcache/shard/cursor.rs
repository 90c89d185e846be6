//! The position of a watcher in a resource's changes.
//!
//! A watcher that selects one value of a field, as each kubelet does for its pods, is woken only by changes
//! with that value. A change therefore costs the same with ten nodes as with five thousand.

use super::{Shard, TooOld};
use crate::watchcache::entry::Event;
use platform::hash::HashMap;
use std::sync::{
    Arc, Weak,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::{Notify, watch};

/// The value of [`Trigger::unread`] when the watcher has read all changes that concern it.
const NONE: u64 = u64::MAX;

/// The position of one watcher.
pub(crate) struct Cursor {
    shard: Arc<Shard>,
    /// Sequence number of the next change to read.
    next: u64,
    wake: Wake,
}

enum Wake {
    Always(watch::Receiver<u64>),
    Triggered(Arc<Trigger>),
}

struct Trigger {
    /// Sequence number of the first unread change that concerns the watcher. The shard's lock orders accesses.
    unread: AtomicU64,
    changed: Notify,
}

/// The triggers of a shard, by field and value.
#[derive(Default)]
pub(super) struct Triggers(HashMap<&'static str, HashMap<String, Vec<Weak<Trigger>>>>);

impl Triggers {
    /// Wakes the watchers that the change with this sequence number concerns.
    pub(super) fn fire(&self, sequence: u64, event: &Event) {
        for (field, by_value) in &self.0 {
            let states = [&event.old, &event.new].into_iter().flatten();
            wake(states.filter_map(|entry| by_value.get(entry.field(field))).flatten(), sequence);
        }
    }

    /// Wakes all watchers, so that they find their position outside the window.
    pub(super) fn fire_all(&self) {
        wake(self.0.values().flat_map(HashMap::values).flatten(), 0);
    }

    /// Removes the triggers of watches that have ended.
    pub(super) fn sweep(&mut self) {
        for by_value in self.0.values_mut() {
            by_value.retain(|_, triggers| {
                triggers.retain(|trigger| trigger.strong_count() > 0);
                !triggers.is_empty()
            });
        }
    }
}

fn wake<'t>(triggers: impl Iterator<Item = &'t Weak<Trigger>>, sequence: u64) {
    for trigger in triggers.filter_map(Weak::upgrade) {
        trigger.unread.fetch_min(sequence, Ordering::Relaxed);
        trigger.changed.notify_one();
    }
}

impl Cursor {
    pub(super) fn new(shard: &Arc<Shard>, next: u64) -> Self {
        Cursor { shard: shard.clone(), next, wake: Wake::Always(shard.signal.subscribe()) }
    }

    /// Lets the cursor skip changes in which neither the old nor the new object has this value in `field`.
    pub(crate) fn narrow(&mut self, field: &'static str, value: &str) {
        let trigger = Arc::new(Trigger { unread: AtomicU64::new(self.next), changed: Notify::new() });
        let mut state = self.shard.write();
        let by_value = state.triggers.0.entry(field).or_default();
        by_value.entry(value.to_owned()).or_default().push(Arc::downgrade(&trigger));
        self.wake = Wake::Triggered(trigger);
    }

    /// Returns up to `most` unread changes; empty if there are none yet.
    pub(crate) fn read(&mut self, most: usize) -> Result<Vec<Arc<Event>>, TooOld> {
        let state = self.shard.read();
        match &mut self.wake {
            Wake::Always(signal) => signal.mark_unchanged(),
            Wake::Triggered(trigger) => {
                self.next = trigger.unread.load(Ordering::Relaxed).clamp(self.next, state.end());
            }
        }
        let skip = self.next.checked_sub(state.first).filter(|_| !state.closed);
        let Some(skip) = skip else { return Err(TooOld(state.start)) };
        let unread = state.window.iter().skip(skip as usize);
        let mut events: Vec<_> = unread.take(most).map(|(_, event)| event.clone()).collect();
        self.next += events.len() as u64;
        if let Wake::Triggered(trigger) = &self.wake
            && self.next == state.end()
        {
            trigger.unread.store(NONE, Ordering::Relaxed);
        }
        if platform::planted::Bug::LostEvent.is_planted() && state.resource.kind == "ConfigMap" {
            events.retain(|event| !event.revision.is_multiple_of(100));
        }
        Ok(events)
    }

    /// Waits until there may be more changes.
    pub(crate) async fn wait(&mut self) {
        match &mut self.wake {
            // The sender is part of `self.shard`, so the wait cannot fail.
            Wake::Always(signal) => _ = signal.changed().await,
            Wake::Triggered(trigger) => trigger.changed.notified().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::MAX_EVENTS, *};
    use crate::store::{self, KeyValue};
    use futures::FutureExt;

    #[test]
    fn a_narrowed_cursor_is_woken_only_for_its_value_and_never_falls_behind_for_others() {
        let pods = api::Catalog::builtin().stored("", "pods").unwrap().clone();
        let shard = Arc::new(Shard::new(pods, 1));
        let put = |name: &str, node: &str| {
            let revision = shard.version().max(1) + 1;
            let pod = serde_json::json!({"metadata": {"name": name}, "spec": {"nodeName": node}});
            let kv =
                KeyValue { value: pod.to_string().into(), mod_revision: revision, ..KeyValue::default() };
            shard.apply(&[(name, &store::Event { value: Some(kv), key: String::new(), revision })]);
        };
        let revisions = |cursor: &mut Cursor, most| -> Vec<u64> {
            cursor.read(most).unwrap().iter().map(|event| event.revision).collect()
        };
        put("a", "w1");
        let mut cursor = shard.since(1).unwrap();
        cursor.narrow("spec.nodeName", "w1");
        assert_eq!(revisions(&mut cursor, 9), [2], "a change from before it was narrowed");
        (0..=MAX_EVENTS).for_each(|_| put("b", "w2"));
        assert!(cursor.wait().now_or_never().is_none());
        let before = shard.version();
        put("a", "w3");
        put("c", "w1");
        assert!(cursor.wait().now_or_never().is_some());
        let read = [1, 1, 1].map(|most| revisions(&mut cursor, most));
        assert_eq!(read, [vec![before + 1], vec![before + 2], vec![]]);
        shard.close();
        assert!(cursor.wait().now_or_never().is_some() && cursor.read(1).is_err());
    }
}
