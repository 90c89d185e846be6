//! One watcher's view of the changes: which of them it sees, and how they are encoded for it.

use crate::{
    conversion,
    protocol::{
        respond::{self, Accept, Format, Shape},
        table,
    },
    verbs::{context::Context, encode, select::Selection},
    watchcache::{Entry, Event, EventType},
};
use api::{Object, catalog::Resource, codec::protobuf, meta::status::Status};
use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

/// The number of encoded events that each thread caches, and the maximum bytes of each.
const ENCODED_CACHE_LIMITS: (usize, usize) = (32, 64 << 10);

thread_local! {
    /// Recently encoded events. The watchers of a change run one after another, and most need the same bytes.
    static ENCODED: RefCell<VecDeque<Encoded>> = const { RefCell::new(VecDeque::new()) };
}

/// An encoded event, with the entry, resource and format that it was encoded from. The entry and resource are
/// compared by address; the weak pointers keep the addresses from being reused without keeping the data
/// alive.
struct Encoded {
    entry: Weak<Entry>,
    resource: Weak<Resource>,
    form: (EventType, Accept),
    line: Bytes,
}

/// Filters and encodes the events of one watcher.
pub(super) struct View {
    pub(super) selection: Selection,
    /// Keys must start with this.
    pub(super) prefix: String,
    /// The encoder, if the client accepts protobuf.
    encoder: Option<protobuf::Encoder>,
    /// Whether a table with column definitions has been sent. Later tables omit them.
    has_columns: AtomicBool,
    pub(super) ctx: Context,
}

/// A pending event. Objects are encoded only when they are sent, so a slow watcher holds no copies.
pub(super) enum PendingEvent {
    Encoded(Bytes),
    Object(EventType, Arc<Entry>),
}

impl View {
    pub(super) fn new(ctx: &Context) -> api::Result<Self> {
        Ok(Self {
            selection: Selection::read(ctx)?,
            prefix: crate::store::keys::namespace_prefix(&ctx.stored, &ctx.namespace),
            encoder: encode::encoder(ctx),
            has_columns: AtomicBool::new(false),
            ctx: ctx.detached(),
        })
    }

    /// Converts the objects of events to the requested version with the conversion webhook.
    pub(super) async fn converted(&self, events: Vec<Arc<Event>>) -> api::Result<Vec<Arc<Event>>> {
        let ctx = &self.ctx;
        let own =
            |entry: &&Arc<Entry>| entry.key.starts_with(&self.prefix) && self.selection.matches_name(entry);
        let states = events.iter().flat_map(|event| [&event.old, &event.new]).flatten().filter(own);
        let images = conversion::entries(&ctx.server, &ctx.resource, states.cloned().collect()).await?;
        let mut images = images.into_iter();
        let mut image = |state: &Option<Arc<Entry>>| state.as_ref().filter(own).and_then(|_| images.next());
        let convert = |event: &Arc<Event>| {
            let old = image(&event.old);
            Arc::new(Event::new(event.revision, old, image(&event.new)))
        };
        Ok(events.iter().map(convert).collect())
    }

    pub(super) fn event(&self, event: &Event) -> Option<PendingEvent> {
        let sees = |entry: &Option<Arc<Entry>>| entry.as_ref().is_some_and(|entry| self.matches(entry));
        let kind = match (sees(&event.old), sees(&event.new)) {
            (false, false) => return None,
            (false, true) => EventType::Added,
            (true, true) if self.ctx.is_reduced() && !event.changes_reduced_form() => return None,
            (true, true) => EventType::Modified,
            (true, false) => EventType::Deleted,
        };
        event.object_for(kind).map(|entry| PendingEvent::Object(kind, entry))
    }

    /// Whether a change may concern the watcher, and its value cannot be decrypted.
    pub(super) fn cannot_decrypt(&self, event: &Event) -> bool {
        let encrypted = event.new.as_ref().filter(|entry| entry.is_encrypted());
        encrypted.is_some_and(|entry| {
            entry.key.starts_with(&self.prefix) && self.selection.matches_key(&entry.key)
        })
    }

    fn matches(&self, entry: &Entry) -> bool {
        self.is_selected(entry) && self.selection.is_visible(entry)
    }

    /// Whether the request asks for an object, visible or not.
    pub(super) fn is_selected(&self, entry: &Entry) -> bool {
        entry.key.starts_with(&self.prefix) && !entry.is_damaged() && self.selection.matches_selectors(entry)
    }

    pub(super) fn write(&self, kind: EventType, entry: &Arc<Entry>, out: &mut BytesMut) {
        let Context { resource, accept, .. } = &self.ctx;
        if self.ctx.is_reduced() {
            return entry.write_reduced_line(kind, out);
        }
        if self.ctx.can_send_cached_json() {
            return entry.write_line(kind, out);
        }
        // Fast path: the garbage collector watches every resource as JSON metadata.
        if let (Shape::Partial(version), Format::Json) = (accept.shape, accept.format) {
            return entry.write_partial_line(kind, version, out);
        }
        let form = (kind, *accept);
        let is_same = |known: &&Encoded| {
            known.entry.as_ptr() == Arc::as_ptr(entry)
                && known.resource.as_ptr() == Arc::as_ptr(resource)
                && known.form == form
        };
        if let Some(line) =
            ENCODED.with_borrow(|all| all.iter().find(is_same).map(|known| known.line.clone()))
        {
            return out.extend_from_slice(&line);
        }
        let line = match &self.encoder {
            Some(encoder) => encode::message(&self.ctx, encoder, entry)
                .map(|message| protobuf::event(kind.name(), &encoder.object(&message)).into()),
            None => self.render(entry.parse()).map(|value| self.line(kind.name(), &value)),
        };
        let line = line.unwrap_or_else(|status| self.failure(&status));
        out.extend_from_slice(&line);
        // Tables are not cached, because they depend on the query and the time.
        if line.len() <= ENCODED_CACHE_LIMITS.1 && !matches!(accept.shape, Shape::Table(_)) {
            let (entry, resource) = (Arc::downgrade(entry), Arc::downgrade(resource));
            ENCODED.with_borrow_mut(|all| {
                all.truncate(ENCODED_CACHE_LIMITS.0 - 1);
                all.push_front(Encoded { entry, resource, form, line });
            });
        }
    }

    /// An event in the client's format.
    fn line(&self, kind: &str, object: &Value) -> Bytes {
        match self.ctx.accept.format {
            Format::Protobuf if let Some(object) = protobuf::write(object) => {
                protobuf::event(kind, &object).into()
            }
            _ => crate::watchcache::line(kind, object.to_string().as_bytes()),
        }
    }

    pub(super) fn failure(&self, status: &Status) -> Bytes {
        self.line("ERROR", &serde_json::to_value(status).unwrap_or_default())
    }

    fn render(&self, object: Object) -> api::Result<Value> {
        let ctx = &self.ctx;
        let object = ctx.to_requested_version(object)?;
        match ctx.accept.shape {
            Shape::Plain => Ok(object.into_value()),
            Shape::Partial(version) => Ok(respond::partial(&object, version)),
            Shape::Table(version) => {
                let metadata = json!({"resourceVersion": object.resource_version()});
                let mut table =
                    table::render(&ctx.resource, &ctx.info.query, &[Arc::new(object)], version, metadata)?;
                if self.has_columns.swap(true, Ordering::Relaxed) {
                    table["columnDefinitions"] = Value::Null;
                }
                Ok(table)
            }
        }
    }

    pub(super) fn bookmark(&self, revision: u64, initial: bool) -> Bytes {
        let ctx = &self.ctx;
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if initial {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let (version, kind) = match ctx.accept.shape {
            Shape::Partial(version) => {
                (format!("meta.k8s.io/{version}"), "PartialObjectMetadata".to_string())
            }
            Shape::Table(version) => (format!("meta.k8s.io/{version}"), "Table".to_string()),
            Shape::Plain => (ctx.resource.group_version(), ctx.resource.kind.clone()),
        };
        let mut object = json!({"kind": kind, "apiVersion": version, "metadata": metadata});
        if matches!(ctx.accept.shape, Shape::Table(_)) {
            object["columnDefinitions"] = Value::Null;
            object["rows"] = json!([]);
        }
        self.line("BOOKMARK", &object)
    }
}
