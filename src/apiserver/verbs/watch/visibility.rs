//! Follows the objects that a watcher may see. One that becomes visible is ADDED, and one that ceases to be is DELETED.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use super::view::{PendingEvent, View};
use crate::{
    named_secrets::{self, Keys},
    watchcache::EventType,
};

/// The shortest time between two looks, because every write to the store causes one.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Visibility {
    /// The objects that the client knows as visible.
    announced: Keys,
    applied: watch::Receiver<u64>,
}

impl Visibility {
    /// What a client saw before it resumed is unknown, so a watch without initial events gets all visible objects again.
    pub(super) fn of(view: &View, has_initial_events: bool) -> Option<Self> {
        let visible = view.selection.visible.clone()?;
        let announced = if has_initial_events { visible } else { Keys::default() };
        Some(Self { announced, applied: view.ctx.cache().follow() })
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
        if Arc::ptr_eq(&now, &self.announced) {
            return Vec::new();
        }
        view.selection.visible = Some(now.clone());
        let before = std::mem::replace(&mut self.announced, now.clone());
        let shard = view.ctx.cache().shard(&view.ctx.stored);
        let event = |key: &String| {
            let entry = shard.as_ref()?.get(key).filter(|entry| view.is_selected(entry))?;
            let kind = if now.contains(key) { EventType::Added } else { EventType::Deleted };
            Some(PendingEvent::Object(kind, entry))
        };
        now.symmetric_difference(&before).filter_map(event).collect()
    }
}
