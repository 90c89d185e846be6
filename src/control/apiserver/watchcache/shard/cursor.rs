//! The position of a watcher in a resource's changes.
//!
//! A watcher that selects one value of a field or label, as each kubelet does for its pods, is woken only by changes
//! with that value. A change therefore costs the same with ten nodes as with five thousand.

use super::{Shard, TooOld, weight};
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

/// Triggers by the name of a field or label, and by its value.
type ByValue = HashMap<String, HashMap<String, Vec<Weak<Trigger>>>>;

/// The triggers of a shard.
#[derive(Default)]
pub(super) struct Triggers {
    fields: ByValue,
    labels: ByValue,
}

fn all(triggers: &ByValue) -> impl Iterator<Item = &Weak<Trigger>> {
    triggers.values().flat_map(HashMap::values).flatten()
}

impl Triggers {
    /// Wakes the watchers that the change with this sequence number concerns.
    pub(super) fn fire(&self, sequence: u64, event: &Event) {
        for entry in [&event.old, &event.new].into_iter().flatten() {
            let by_field =
                self.fields.iter().filter_map(|(field, by_value)| by_value.get(entry.field(field)));
            wake(by_field.flatten(), sequence);
            if entry.is_damaged() {
                // It may have any label.
                wake(all(&self.labels), sequence);
            } else if !self.labels.is_empty() {
                let by_label =
                    entry.label_pairs().filter_map(|(key, value)| self.labels.get(key)?.get(value));
                wake(by_label.flatten(), sequence);
            }
        }
    }

    /// Wakes all watchers, so that they find their position outside the window.
    pub(super) fn fire_all(&self) {
        wake(all(&self.fields).chain(all(&self.labels)), 0);
    }

    /// Removes the triggers of watches that have ended.
    pub(super) fn sweep(&mut self) {
        for by_name in [&mut self.fields, &mut self.labels] {
            by_name.retain(|_, by_value| {
                by_value.retain(|_, triggers| {
                    triggers.retain(|trigger| trigger.strong_count() > 0);
                    !triggers.is_empty()
                });
                !by_value.is_empty()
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

fn register(triggers: &mut ByValue, name: &str, value: &str, unread: u64) -> Wake {
    let trigger = Arc::new(Trigger { unread: AtomicU64::new(unread), changed: Notify::new() });
    let by_value = triggers.entry(name.to_owned()).or_default();
    by_value.entry(value.to_owned()).or_default().push(Arc::downgrade(&trigger));
    Wake::Triggered(trigger)
}

impl Cursor {
    pub(super) fn new(shard: &Arc<Shard>, next: u64) -> Self {
        Cursor { shard: shard.clone(), next, wake: Wake::Always(shard.signal.subscribe()) }
    }

    /// Lets the cursor skip changes in which neither the old nor the new object has this value in `field`.
    pub(crate) fn narrow(&mut self, field: &str, value: &str) {
        self.wake = register(&mut self.shard.write().triggers.fields, field, value, self.next);
    }

    /// Like [`Cursor::narrow`], for the rarest of these labels below a prefix.
    pub(crate) fn narrow_to_labels(&mut self, prefix: &str, labels: &[(String, String)]) {
        let rarest = self.shard.read().indexes.rarest(prefix, labels);
        if let Some((key, value)) = rarest {
            self.wake = register(&mut self.shard.write().triggers.labels, key, value, self.next);
        }
    }

    /// Whether the shard has changed since the last change that was read.
    pub(crate) fn is_behind(&self) -> bool {
        self.next != self.shard.changes()
    }

    /// Returns up to `most` unread changes; empty if there are none yet.
    pub(crate) fn read(&mut self, most: usize) -> Result<Vec<Arc<Event>>, TooOld> {
        self.read_within(most, usize::MAX)
    }

    /// Like [`Cursor::read`], but ends after the change with which the objects reach `max_bytes`.
    pub(crate) fn read_within(&mut self, most: usize, max_bytes: usize) -> Result<Vec<Arc<Event>>, TooOld> {
        let state = self.shard.read();
        match &mut self.wake {
            Wake::Always(signal) => signal.mark_unchanged(),
            Wake::Triggered(trigger) => {
                self.next = trigger.unread.load(Ordering::Relaxed).clamp(self.next, state.end());
            }
        }
        let skip = self.next.checked_sub(state.first).filter(|_| !state.closed);
        let Some(skip) = skip else { return Err(TooOld(state.start)) };
        let mut events = Vec::new();
        let mut bytes = 0;
        for (_, event) in state.window.iter().skip(skip as usize).take(most) {
            events.push(event.clone());
            bytes += weight(event);
            if bytes >= max_bytes {
                break;
            }
        }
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
        check_narrowed(|cursor| cursor.narrow("spec.nodeName", "w1"));
        check_narrowed(|cursor| cursor.narrow_to_labels("", &[("on".into(), "w1".into())]));
    }

    #[test]
    fn a_batch_ends_with_the_change_that_reaches_its_bytes() {
        let shard =
            Arc::new(Shard::new(api::Catalog::builtin().stored("", "configmaps").unwrap().clone(), 1));
        for revision in 2..7 {
            let object = serde_json::json!({"metadata": {"name": "a"}, "data": {"a": "x".repeat(10_000)}});
            let kv =
                KeyValue { value: object.to_string().into(), mod_revision: revision, ..KeyValue::default() };
            shard.apply(&[("a", &store::Event { value: Some(kv), key: String::new(), revision })]);
        }
        let mut cursor = shard.since(1).unwrap();
        let batches = [1, 15_000, 100_000].map(|bytes| cursor.read_within(9, bytes).unwrap().len());
        assert_eq!(batches, [1, 2, 2]);
    }

    fn check_narrowed(narrow: fn(&mut Cursor)) {
        let pods = api::Catalog::builtin().stored("", "pods").unwrap().clone();
        let shard = Arc::new(Shard::new(pods, 1));
        let put = |name: &str, node: &str| {
            let revision = shard.version().max(1) + 1;
            let pod = serde_json::json!({"metadata": {"name": name, "labels": {"on": node}}, "spec": {"nodeName": node}});
            let kv =
                KeyValue { value: pod.to_string().into(), mod_revision: revision, ..KeyValue::default() };
            shard.apply(&[(name, &store::Event { value: Some(kv), key: String::new(), revision })]);
        };
        let revisions = |cursor: &mut Cursor, most| -> Vec<u64> {
            cursor.read(most).unwrap().iter().map(|event| event.revision).collect()
        };
        put("a", "w1");
        let mut cursor = shard.since(1).unwrap();
        narrow(&mut cursor);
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
