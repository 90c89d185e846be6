//! Follows the objects that a watcher may see. One that becomes visible is ADDED, and one that ceases to be is DELETED.

use std::{mem, sync::Arc, time::Duration};

use tokio::sync::watch;

use super::view::{PendingEvent, View};
use crate::{
    named_secrets::{self, Keys},
    watchcache::EventType,
};

/// The shortest time between two looks, because every write to the store causes one.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Visibility {
    /// The objects that the client may know as visible.
    announced: Keys,
    /// Whether all visible objects are still to be sent. Some may have become visible before the watch resumed.
    is_resumed: bool,
    applied: watch::Receiver<u64>,
}

impl Visibility {
    pub(super) fn of(view: &View, has_initial_events: bool) -> Option<Self> {
        let announced = view.selection.visible.clone()?;
        Some(Self { announced, is_resumed: !has_initial_events, applied: view.ctx.cache().follow() })
    }

    /// Whether a client that resumes at a revision may have an object that it no longer sees. It must then list again,
    /// because a DELETED event would show it the object's present contents.
    pub(super) fn is_outdated(view: &View, revision: u64) -> bool {
        view.selection.visible.is_some() && named_secrets::has_shrunk(&view.ctx.server, revision)
    }

    /// Waits until the visible objects may have changed.
    pub(super) async fn wait(&mut self) {
        // The sender is part of the cache, which outlives the watch.
        _ = self.applied.changed().await;
        tokio::time::sleep(PAUSE).await;
    }

    /// Brings the view up to date, and returns the events for that.
    pub(super) fn changes(&mut self, view: &mut View) -> Vec<PendingEvent> {
        self.applied.mark_unchanged();
        let now = named_secrets::named(&view.ctx.server);
        let is_resumed = mem::take(&mut self.is_resumed);
        if !is_resumed && Arc::ptr_eq(&now, &self.announced) {
            return Vec::new();
        }
        view.selection.visible = Some(now.clone());
        let before = mem::replace(&mut self.announced, now.clone());
        let shard = view.ctx.cache().shard(&view.ctx.stored);
        let event = |key: &String| {
            let entry = shard.as_ref()?.get(key).filter(|entry| view.is_selected(entry))?;
            let kind = if now.contains(key) { EventType::Added } else { EventType::Deleted };
            Some(PendingEvent::Object(kind, entry))
        };
        let is_news = |key: &&String| is_resumed || now.contains(*key) != before.contains(*key);
        now.union(&before).filter(is_news).filter_map(event).collect()
    }
}
