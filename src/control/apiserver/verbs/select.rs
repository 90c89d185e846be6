//! The label and field selectors of a list, watch or deletecollection.

use super::context::Context;
use crate::{
    blocking, conversion,
    named_secrets::{self, Keys},
    watchcache::{Entry, INDEXED_FIELDS, Lookup},
};
use api::{
    catalog::Resource,
    meta::{
        selector::{FieldSelector, LabelSelector, Operator, Requirement},
        status::Status,
    },
};
use std::sync::Arc;

/// Number of objects above which filtering may take several milliseconds.
const MAX_INLINE_OBJECTS: usize = 10_000;
/// Number of labels among which an index is chosen.
const MAX_REQUIRED_LABELS: usize = 8;

/// A label and a field selector.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    labels: LabelSelector,
    fields: FieldSelector,
    /// Labels that every selected object has in the cache.
    pub(super) required_labels: Vec<(String, String)>,
    /// The only objects that the user may see, if that is limited.
    pub(super) visible: Option<Keys>,
}

fn required_label(requirement: &Requirement) -> Option<(String, String)> {
    match (requirement.operator, &requirement.values[..]) {
        (Operator::Equals | Operator::DoubleEquals | Operator::In, [value]) => {
            Some((requirement.key.clone(), value.clone()))
        }
        _ => None,
    }
}

impl Selection {
    /// Reads the query's selectors; unknown fields are refused.
    pub(super) fn read(ctx: &Context) -> api::Result<Self> {
        let query = |name| ctx.info.query.get(name).unwrap_or_default();
        let labels = LabelSelector::parse(query("labelSelector"))?;
        let mut fields =
            api::selectable_fields::selector(&ctx.resource, &ctx.stored, query("fieldSelector"))?;
        // The deprecated /watch/ path names its object in the path.
        if ctx.info.verb == "watch" && !ctx.info.name.is_empty() {
            match fields.required("metadata.name") {
                None => fields = fields.and("metadata.name", &ctx.info.name),
                Some(name) if name == ctx.info.name => {}
                // Only the name in the path was authorized.
                Some(_) => {
                    return Err(Status::bad_request(
                        "fieldSelector metadata.name doesn't match requested name",
                    ));
                }
            }
        }
        // A conversion webhook may change labels.
        let requirements = if ctx.resource.webhook().is_some() { &[] } else { labels.requirements() };
        let required_labels =
            requirements.iter().filter_map(required_label).take(MAX_REQUIRED_LABELS).collect();
        let visible = named_secrets::visible(&ctx.server, &ctx.user, &ctx.stored);
        Ok(Selection { labels, fields, required_labels, visible })
    }

    pub(super) fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && self.visible.is_none()
    }

    /// A field with the one value that the selector accepts for it, if few objects have that value.
    pub(super) fn indexed_field(&self, resource: &Resource) -> Option<(&'static str, &str)> {
        // Other fields of a custom resource may differ between its versions.
        let fields: &[&str] =
            if resource.custom { &["metadata.name"] } else { &["metadata.name", "spec.nodeName"] };
        fields.iter().find_map(|field| Some((*field, self.fields.required(field)?)))
    }

    /// The way to find the selected objects without a scan, if there is one.
    pub(super) fn lookup(&self, ctx: &Context) -> Option<Lookup<'_>> {
        let has_one_of_a_name = !ctx.stored.namespaced || !ctx.namespace.is_empty();
        let name = self.fields.required("metadata.name").filter(|_| has_one_of_a_name);
        let value = INDEXED_FIELDS.iter().find_map(|field| self.fields.required(field));
        let value = value.filter(|value| !value.is_empty() && !ctx.stored.custom);
        let labels = (!self.required_labels.is_empty()).then_some(Lookup::Labels(&self.required_labels));
        name.map(Lookup::Name).or(value.map(Lookup::Field)).or(labels)
    }

    /// Filters cached objects. With a conversion webhook, the selectors apply to the requested version.
    pub(super) async fn filter(
        &self,
        ctx: &Context,
        mut entries: Vec<Arc<Entry>>,
    ) -> api::Result<Vec<Arc<Entry>>> {
        if ctx.resource.webhook().is_some() {
            entries.retain(|entry| self.matches_name(entry));
            entries = conversion::entries(&ctx.server, &ctx.resource, entries).await?;
        }
        if !self.is_everything() {
            blocking::run(entries.len() > MAX_INLINE_OBJECTS, || entries.retain(|entry| self.matches(entry)));
        }
        Ok(entries)
    }

    /// Whether an object matches the selectors on name and namespace, which conversion never changes.
    pub(super) fn matches_name(&self, entry: &Entry) -> bool {
        let mut terms = self.fields.terms().iter().filter(|term| term.field.starts_with("metadata."));
        terms.all(|term| term.matches(entry.field(&term.field)))
    }

    /// Whether the selector on the name allows the object with this key. An unreadable object has nothing else.
    pub(super) fn matches_key(&self, key: &str) -> bool {
        let name = key.rsplit('/').next().unwrap_or_default();
        self.fields.terms().iter().filter(|term| term.field == "metadata.name").all(|term| term.matches(name))
    }

    pub(super) fn matches(&self, entry: &Entry) -> bool {
        self.is_visible(entry) && self.matches_selectors(entry)
    }

    pub(super) fn is_visible(&self, entry: &Entry) -> bool {
        self.visible.as_ref().is_none_or(|keys| keys.contains(&*entry.key))
    }

    pub(super) fn matches_selectors(&self, entry: &Entry) -> bool {
        self.labels.matches_by(|key| entry.label(key)) && self.fields.matches(|name| entry.field(name))
    }
}
