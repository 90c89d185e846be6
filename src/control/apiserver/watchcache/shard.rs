//! One resource in the cache: its objects, and a window of its latest changes that watches read from.

mod adapted;
mod cursor;
mod head;
mod indexes;
mod listed;

use super::{
    entry::{Entry, Event},
    pool::Pool,
};
use crate::store::{self, KeyValue};
use api::{catalog::Resource, selectable_fields::Selectables};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map},
    sync::Arc,
    time::{Duration, Instant},
};

pub(crate) use cursor::Cursor;
use cursor::Triggers;
use indexes::Indexes;
pub(crate) use indexes::{INDEXED_FIELDS, Lookup};
pub(super) use listed::Listed;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

/// Maximum number of changes in the window.
const MAX_EVENTS: usize = 10_000;
/// Maximum bytes of objects in the window.
const MAX_BYTES: usize = 16 << 20;
/// This many changes may take up to [`MAX_BURST_BYTES`], so that a burst of large writes does not end every watch.
const BURST_EVENTS: usize = 256;
const MAX_BURST_BYTES: usize = 64 << 20;
/// Age at which changes leave the window, as they leave the store's history by default.
pub(super) const MAX_EVENT_AGE: Duration = Duration::from_secs(5 * 60);
/// Up to this many bytes of changes stay in the window regardless of their age. Clients of a rarely changed
/// resource may start a watch from an object's own resourceVersion, which can be old.
pub(super) const QUIET_BYTES: usize = 256 << 10;

/// The requested revision is older than the window. Holds the revision at which the window starts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooOld(pub(crate) u64);

/// The beginning of a list.
#[derive(Default)]
pub(crate) struct Head {
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) revision: u64,
    /// Number of readable objects after `entries`; after a lookup, 1 if there are any.
    pub(crate) left: usize,
}

/// The cached objects and recent changes of one resource.
pub(crate) struct Shard {
    state: RwLock<State>,
    /// Number of changes so far: wakes the watchers.
    signal: watch::Sender<u64>,
}

struct State {
    resource: Arc<Resource>,
    selectables: Selectables,
    entries: BTreeMap<Arc<str>, Arc<Entry>>,
    indexes: Indexes,
    pool: Pool,
    /// Keys of stored objects that are unreadable.
    damaged: BTreeSet<String>,
    /// The latest changes, each with its arrival time.
    window: VecDeque<(Instant, Arc<Event>)>,
    /// Sequence number of the window's first change.
    first: u64,
    /// The window holds every change after this revision; 0 before the first list.
    start: u64,
    /// Revision of the last change.
    version: u64,
    bytes: usize,
    closed: bool,
    triggers: Triggers,
}

impl Shard {
    pub(crate) fn new(resource: Arc<Resource>, start: u64) -> Self {
        let state = State {
            selectables: Selectables::of(&resource),
            resource,
            entries: BTreeMap::new(),
            indexes: Indexes::default(),
            pool: Pool::default(),
            damaged: BTreeSet::new(),
            window: VecDeque::new(),
            first: 0,
            start,
            version: 0,
            bytes: 0,
            closed: false,
            triggers: Triggers::default(),
        };
        Shard { state: RwLock::new(state), signal: watch::Sender::new(0) }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    /// Whether this is a custom resource.
    pub(super) fn is_custom(&self) -> bool {
        self.read().resource.custom
    }

    /// Closes the shard of a removed resource: ends its watches and returns its stored values.
    pub(super) fn close(&self) -> Vec<(String, KeyValue)> {
        let mut state = self.write();
        state.closed = true;
        let entries = std::mem::take(&mut state.entries);
        state.indexes = Indexes::default();
        state.damaged.clear();
        self.end_watches(state);
        entries.into_iter().map(|(suffix, entry)| (suffix.to_string(), entry.value())).collect()
    }

    /// Ends all watches, even those that are up to date, and clears the window.
    fn end_watches(&self, mut state: RwLockWriteGuard<'_, State>) {
        state.first += state.window.len() as u64 + 1;
        state.start = state.start.max(state.version);
        state.window.clear();
        state.bytes = 0;
        state.triggers.fire_all();
        drop(state);
        self.signal.send_modify(|count| *count += 1);
    }

    pub(crate) fn get(&self, suffix: &str) -> Option<Arc<Entry>> {
        self.read().entries.get(suffix).cloned()
    }

    /// The readable objects below a prefix, optionally only those on a node, and the revision of the last change.
    pub(crate) fn list(&self, prefix: &str, node: Option<&str>) -> (Vec<Arc<Entry>>, u64) {
        let state = self.read();
        (state.below(prefix, node.map(Lookup::Field), usize::MAX), state.version)
    }

    /// Number of objects.
    pub(crate) fn len(&self) -> usize {
        self.read().entries.len()
    }

    pub(crate) fn version(&self) -> u64 {
        self.read().version
    }

    /// A number that grows whenever the objects change, with or without a new revision.
    pub(super) fn changes(&self) -> u64 {
        self.read().end()
    }

    /// Adds an object without an event: for the first list, or a resource that is registered later.
    pub(super) fn seed(&self, suffix: &str, kv: &KeyValue) {
        let mut state = self.write();
        let entry = state.entry(suffix, kv);
        state.version = state.version.max(kv.mod_revision);
        state.put(entry);
    }

    /// Keys of stored objects that are unreadable.
    pub(crate) fn damaged(&self) -> Vec<String> {
        self.read().damaged.iter().cloned().collect()
    }

    /// Replaces unreadable objects that have become readable. Ends the watches, which got no events for those
    /// objects, and rejects new ones from any revision that they may have reached. `applied` returns the cache's
    /// revision. Returns whether an object was replaced.
    pub(super) fn repair(&self, found: &[(String, KeyValue)], applied: impl Fn() -> u64) -> bool {
        let mut state = self.write();
        let mut mended = false;
        for (suffix, kv) in found {
            let is_same = |entry: &Arc<Entry>| entry.is_damaged() && entry.revision == kv.mod_revision;
            if state.entries.get(suffix.as_str()).is_some_and(is_same) && kv.object().is_ok() {
                let entry = state.entry(suffix, kv);
                state.put(entry);
                mended = true;
            }
        }
        if mended {
            // Read under the lock, so that no watcher sends a later bookmark.
            state.start = state.start.max(applied().max(state.version) + 1);
            self.end_watches(state);
        }
        mended
    }

    /// Applies changes in revision order and skips those that were already applied.
    pub(super) fn apply(&self, changes: &[(&str, &store::Event)]) {
        let mut state = self.write();
        for (suffix, change) in changes {
            let new = change
                .value
                .as_ref()
                .map(|kv| Entry::written(&state.resource, &state.selectables, suffix, kv));
            let new = new.map(|entry| state.shared(entry));
            state.apply(suffix, change.revision, new);
        }
        state.trim();
        let count = state.end();
        drop(state);
        self.signal.send_replace(count);
    }

    /// Drops expired changes while the window holds more than `kept` bytes, and frees parsed objects and
    /// shared JSON parts that are unused. Watchers are not woken: a watcher that has read the dropped changes
    /// misses nothing.
    pub(super) fn sweep(&self, now: Instant, kept: usize) {
        let mut state = self.write();
        let is_old = |(came, _): &(Instant, _)| now.saturating_duration_since(*came) >= MAX_EVENT_AGE;
        while state.bytes > kept && state.window.front().is_some_and(is_old) {
            state.drop_first();
        }
        let room = 2 * state.window.len();
        state.window.shrink_to(room);
        state.pool.sweep();
        state.triggers.sweep();
        drop(state);
        self.list("", None).0.iter().for_each(|entry| entry.sweep());
    }

    /// Returns a cursor over the changes after a revision.
    pub(crate) fn since(self: &Arc<Self>, revision: u64) -> Result<Cursor, TooOld> {
        let state = self.read();
        if revision < state.start {
            return Err(TooOld(state.start));
        }
        let skip = state.window.partition_point(|(_, event)| event.revision <= revision) as u64;
        Ok(Cursor::new(self, state.first + skip))
    }

    /// Returns a cursor over the changes from now on.
    pub(crate) fn follow(self: &Arc<Self>) -> Cursor {
        Cursor::new(self, self.read().end())
    }

    /// Like [`Shard::list`], with a cursor over all later changes.
    pub(crate) fn snapshot(
        self: &Arc<Self>,
        prefix: &str,
        lookup: Option<Lookup<'_>>,
    ) -> (Vec<Arc<Entry>>, u64, Cursor) {
        let state = self.read();
        (state.below(prefix, lookup, usize::MAX), state.version, Cursor::new(self, state.end()))
    }
}

impl State {
    /// Sequence number of the next change.
    fn end(&self) -> u64 {
        self.first + self.window.len() as u64
    }

    /// The first `count` readable objects below a prefix, in order.
    fn below(&self, prefix: &str, lookup: Option<Lookup<'_>>, count: usize) -> Vec<Arc<Entry>> {
        let get = |key: &str| self.entries.get(key);
        let found: Box<dyn Iterator<Item = &Arc<Entry>> + '_> = match lookup {
            Some(Lookup::Name(name)) => Box::new(self.entries.get(&*[prefix, name].concat()).into_iter()),
            Some(Lookup::Field(value)) => {
                Box::new(self.indexes.with_field(value).filter(|key| key.starts_with(prefix)).filter_map(get))
            }
            Some(Lookup::Labels(labels)) => {
                let rarest = self.indexes.rarest(prefix, labels).into_iter();
                Box::new(rarest.flat_map(|label| self.indexes.with_label(prefix, label)).filter_map(get))
            }
            None => {
                let range = self.entries.range(Arc::<str>::from(prefix)..);
                Box::new(range.take_while(|(key, _)| key.starts_with(prefix)).map(|(_, entry)| entry))
            }
        };
        found.filter(|entry| !entry.is_damaged()).take(count).cloned().collect()
    }

    /// Builds the entry for a stored value.
    fn entry(&mut self, suffix: &str, kv: &KeyValue) -> Entry {
        self.shared(Entry::new(&self.resource, suffix, kv))
    }

    /// Moves the parts of an entry that others have too into the pool.
    fn shared(&mut self, mut entry: Entry) -> Entry {
        entry.share(&self.resource, &mut self.pool);
        entry
    }

    /// Applies the change at `revision`, unless it was already applied. `new` is `None` for a deletion.
    fn apply(&mut self, suffix: &str, revision: u64, new: Option<Entry>) {
        // No object is newer than the last change.
        let known = || self.entries.get(suffix).map_or(0, |entry| entry.revision);
        if revision < self.version || (revision == self.version && revision <= known()) {
            return;
        }
        match new {
            Some(entry) => {
                let (old, new) = self.put(entry);
                old.iter().for_each(|old| old.retire());
                self.push(Event::new(revision, old, Some(new)));
            }
            None => {
                self.damaged.remove(suffix);
                if let Some(old) = self.entries.remove(suffix) {
                    self.indexes.change(Some(&old), None);
                    old.retire();
                    self.push(Event::new(revision, Some(old), None));
                }
            }
        }
    }

    /// Stores an entry. Returns the previous entry and the new one.
    fn put(&mut self, mut entry: Entry) -> (Option<Arc<Entry>>, Arc<Entry>) {
        if entry.is_damaged() {
            self.damaged.insert(entry.key.to_string());
        } else {
            self.damaged.remove(&*entry.key);
        }
        let (old, new) = match self.entries.entry(entry.key.clone()) {
            btree_map::Entry::Vacant(place) => (None, place.insert(Arc::new(entry)).clone()),
            btree_map::Entry::Occupied(mut place) => {
                entry.key = place.key().clone();
                (Some(place.insert(Arc::new(entry))), place.get().clone())
            }
        };
        self.indexes.change(old.as_deref(), Some(&new));
        (old, new)
    }

    fn push(&mut self, event: Event) {
        self.version = self.version.max(event.revision);
        self.bytes += weight(&event);
        self.triggers.fire(self.end(), &event);
        self.window.push_back((Instant::now(), Arc::new(event)));
    }

    fn trim(&mut self) {
        let max_bytes = |events| if events > BURST_EVENTS { MAX_BYTES } else { MAX_BURST_BYTES };
        while self.window.len() > MAX_EVENTS || self.bytes > max_bytes(self.window.len()) {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        if let Some((_, event)) = self.window.pop_front() {
            self.bytes -= weight(&event);
            self.start = self.start.max(event.revision);
            self.first += 1;
        }
    }
}

fn weight(event: &Event) -> usize {
    event.new.as_ref().or(event.old.as_ref()).map_or(0, |entry| entry.len()) + 200
}
