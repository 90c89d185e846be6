//! Field management (`metadata.managedFields`) and server-side apply.
//!
//! Invariants:
//! - The manager that changes a field becomes its only owner. Managers that apply the same value share it.
//! - A field that its manager no longer applies is removed, unless another manager owns it.
//! - Managers own only fields that their requests can change. Defaults and server changes have no manager.

use std::{collections::HashMap, sync::OnceLock};

use meta::{
    Object, Result, Status,
    status::{Details, Reason},
    time,
};
use serde_json::{Map, Value, json};

use crate::schema::{Schema, view::View};

mod check;
mod client_side;
mod entry;
mod fields;
mod walk;

use entry::{Entry, Operation, Owner};
use fields::{Element, Fields};
use walk::{Difference, Unowned};

const MANAGED_FIELDS: &str = "managedFields";
/// Manager of the fields that an object had before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The field manager of a request.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// Name of the manager.
    pub manager: &'a str,
    /// apiVersion of the request.
    pub version: &'a str,
    /// Subresource of the request, or empty.
    pub subresource: &'a str,
    /// Fields that the request can change.
    pub reach: WritableFields<'a>,
}

/// Fields that a request can change.
#[derive(Clone, Copy, Debug)]
pub enum WritableFields<'a> {
    /// Everything.
    All,
    /// Everything but the status.
    Spec,
    /// The status and these fields of the metadata.
    Status(&'a [&'a str]),
    /// Everything but the fields at these dotted paths.
    Without(&'a [&'a str]),
}

impl WritableFields<'_> {
    fn restrict(self, fields: &mut Fields) {
        match self {
            Self::All => {}
            Self::Spec => drop(fields.remove("f:status")),
            Self::Without(paths) => paths.iter().for_each(|path| fields::remove(fields, path)),
            Self::Status(metadata) => {
                let within = |key: &str| metadata.iter().any(|name| key.strip_prefix("f:") == Some(name));
                if let Some(fields) = fields.get_mut("f:metadata").and_then(Value::as_object_mut) {
                    fields.retain(|key, _| within(key));
                }
                fields.retain(|key, below| match key.as_str() {
                    "f:metadata" => below.as_object().is_some_and(|below| !below.is_empty()),
                    key => key == "f:status",
                });
            }
        }
    }
}

impl Writer<'_> {
    fn owner(&self, operation: Operation) -> Owner {
        let manager = if self.manager.is_empty() { "unknown" } else { self.manager };
        let [manager, version, subresource] = [manager, self.version, self.subresource].map(str::to_owned);
        Owner { manager, operation, version, subresource }
    }

    /// Removes the fields that this writer cannot own.
    fn restrict(&self, mut fields: Fields) -> Fields {
        fields::subtract(&mut fields, server_fields());
        self.reach.restrict(&mut fields);
        fields
    }

    /// Changed and removed fields between two objects, limited to those that this writer can own.
    fn compare(&self, view: View<'_>, old: &Object, new: &Object) -> (Fields, Fields) {
        let Difference { changed, removed } = walk::compare_fields(view, &old.0, &new.0, UNOWNED);
        (self.restrict(changed.below), self.restrict(removed.below))
    }
}

const ALL_OWNABLE: Unowned = Unowned(&[]);
/// Fields of every object that no manager owns.
const UNOWNED: Unowned =
    Unowned(&[("apiVersion", ALL_OWNABLE), ("kind", ALL_OWNABLE), ("metadata", UNOWNED_METADATA)]);
const UNOWNED_METADATA: Unowned = Unowned(&[
    ("creationTimestamp", ALL_OWNABLE),
    ("generation", ALL_OWNABLE),
    ("managedFields", ALL_OWNABLE),
    ("name", ALL_OWNABLE),
    ("namespace", ALL_OWNABLE),
    ("resourceVersion", ALL_OWNABLE),
    ("selfLink", ALL_OWNABLE),
    ("uid", ALL_OWNABLE),
    ("clusterName", ALL_OWNABLE),
]);

/// [`UNOWNED`] as a set, with `metadata` itself.
fn server_fields() -> &'static Fields {
    fn set(unowned: Unowned) -> Fields {
        let mut fields = Fields::new();
        for (name, below) in unowned.0 {
            Element { own: true, below: set(*below) }.put(&mut fields, format!("f:{name}"));
        }
        fields
    }
    static FIELDS: OnceLock<Fields> = OnceLock::new();
    FIELDS.get_or_init(|| set(UNOWNED))
}

/// An object with nothing but its type and the defaults of its schema.
fn empty(schema: Option<&Schema>, like: &Object) -> Object {
    let types = ["apiVersion", "kind"].into_iter().filter_map(|name| like.0.get_key_value(name));
    let mut object = Object(types.map(|(name, value)| (name.clone(), value.clone())).collect());
    if let Some(schema) = schema {
        schema.canonicalize(&mut object);
    }
    object
}

/// Updates the `managedFields` of `new`, which replaces `live` (`None` on create). They stay as they were if
/// no field changes.
pub fn update(schema: Option<&Schema>, live: Option<&Object>, new: &mut Object, writer: &Writer<'_>) {
    let given = new.metadata_mut().remove(MANAGED_FIELDS);
    let stored = live.and_then(|live| live.get("metadata.managedFields"));
    let given = given.filter(|given| writer.subresource.is_empty() && Some(given) != stored);
    if live.is_some() && given.as_ref().is_some_and(|given| *given == json!([{}])) {
        return;
    }
    // Ignore an empty list. Otherwise, clients that do not know managedFields would clear them by accident.
    let given = given.as_ref().and_then(entry::from_client).filter(|entries| !entries.is_empty());
    let untouched = given.is_none();
    if live.is_some() && stored.is_none() && untouched {
        return;
    }
    let nothing = if live.is_none() { empty(schema, &Object::default()) } else { Object::default() };
    let (changed, removed) = writer.compare(View::new(schema), live.unwrap_or(&nothing), new);
    if let Some(stored) = stored.filter(|_| untouched && changed.is_empty() && removed.is_empty()) {
        return new.set_meta(MANAGED_FIELDS, stored.clone());
    }
    let mut entries = given.unwrap_or_else(|| entry::stored(stored));
    release_fields(&mut entries, &changed, &removed);
    acquire_fields(&mut entries, writer.owner(Operation::Update), changed);
    entry::merge_oldest(&mut entries);
    set(new, entries);
}

/// Like [`update`], for a Scale that changes the replicas at the dotted `path`. As in Kubernetes, the new entry
/// has no time, and there is none for zero replicas, which a Scale omits, or if the replicas had no owner.
pub fn update_scale(live: &Object, new: &mut Object, writer: &Writer<'_>, path: &str) {
    let [before, after] = [live, &*new].map(|object| object.i64_at(path).unwrap_or(0));
    let (mut entries, replicas) = (entry::stored(live.get("metadata.managedFields")), fields::only(path));
    if before == after
        || entries.iter().all(|entry| fields::intersection(&entry.fields, &replicas).is_empty())
    {
        return;
    }
    release_fields(&mut entries, &replicas, &Fields::new());
    if after != 0 {
        entries.push(Entry { owner: writer.owner(Operation::Update), time: String::new(), fields: replicas });
    }
    set(new, entries);
}

/// Removes changed and removed fields from all owners.
fn release_fields(entries: &mut Vec<Entry>, changed: &Fields, removed: &Fields) {
    entries.retain_mut(|entry| {
        fields::subtract(&mut entry.fields, changed);
        fields::subtract(&mut entry.fields, removed);
        !entry.fields.is_empty()
    });
}

/// Adds fields to those of an owner.
fn acquire_fields(entries: &mut Vec<Entry>, owner: Owner, fields: Fields) {
    if fields.is_empty() {
        return;
    }
    match entries.iter_mut().find(|entry| entry.owner.is(&owner)) {
        Some(entry) => {
            fields::add(&mut entry.fields, &fields);
            entry.time = time::now_text();
        }
        None => entries.push(Entry { owner, time: time::now_text(), fields }),
    }
}

fn set(object: &mut Object, entries: Vec<Entry>) {
    match entry::write(entries) {
        Value::Array(list) if list.is_empty() => drop(object.metadata_mut().remove(MANAGED_FIELDS)),
        list => object.set_meta(MANAGED_FIELDS, list),
    }
}

/// Merges an applied configuration into `live` (`None` on create). Removes the fields that the manager no
/// longer applies and that no other manager owns.
///
/// # Errors
/// 409 when other managers own fields that would change, unless `force` is set. 500, as in Kubernetes, when
/// the configuration does not match its type.
pub fn apply(
    schema: Option<&Schema>,
    live: Option<&Object>,
    config: &Object,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Object> {
    if config.get("metadata.managedFields").is_some_and(|list| !list.is_null()) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let view = View::new(schema);
    check_types(view, config)?;
    let nothing = empty(schema, config);
    let current = live.unwrap_or(&nothing);
    let mut entries = entry::stored(current.get("metadata.managedFields"));
    if entries.is_empty() && live.is_some() {
        let (set, _) = writer.compare(view, &nothing, current);
        acquire_fields(
            &mut entries,
            Writer { manager: BEFORE_FIRST_APPLY, ..*writer }.owner(Operation::Update),
            set,
        );
    }
    let owner = writer.owner(Operation::Apply);
    let before = entries.iter().position(|entry| entry.owner.is(&owner)).map(|at| entries.remove(at));
    let applied = walk::applied_fields(view, &config.0);

    let mut merged = current.clone();
    merged.metadata_mut().remove(MANAGED_FIELDS);
    walk::merge_fields(view, &mut merged.0, &config.0);
    if let Some(before) = &before {
        let mut owned = applied.clone();
        entries.iter().for_each(|entry| fields::add(&mut owned, &entry.fields));
        walk::prune_fields(view, &mut merged.0, &before.fields, &owned);
    }

    let (changed, removed) = writer.compare(view, current, &merged);
    let conflicts = if force {
        Vec::new()
    } else {
        conflicts(&entries, &changed, &client_side::unchanged_fields(view, current, writer.manager))
    };
    if !conflicts.is_empty() {
        return Err(conflict_status(&conflicts));
    }
    release_fields(&mut entries, &changed, &removed);
    let time = if writer.subresource == "scale" || is_equal_ignoring(current, &merged, &[MANAGED_FIELDS]) {
        before.map(|before| before.time).unwrap_or_default()
    } else {
        time::now_text()
    };
    client_side::update_annotation(&mut merged, config, writer.manager);
    entries.push(Entry { owner, time, fields: writer.restrict(applied) });
    set(&mut merged, entries);
    Ok(merged)
}

/// The API versions other than `version` in which managers own fields.
pub fn other_versions(object: &Object, version: &str) -> Vec<String> {
    let entries = object.list_at("metadata.managedFields").iter();
    let others = entries.filter_map(|entry| entry["apiVersion"].as_str()).filter(|other| *other != version);
    let mut versions: Vec<String> = others.map(str::to_owned).collect();
    versions.sort_unstable();
    versions.dedup();
    versions
}

/// Updates ownership after an apply for managers that use another API version, whose field names differ: they
/// lose the fields that the apply changed. `before` and `after` are the object converted to that version, and
/// `merged` is the result of [`apply`].
///
/// # Errors
/// 409 when those managers own fields that would change, unless `force` is set.
pub fn apply_in_other_version(
    schema: Option<&Schema>,
    (before, after): (&Object, &Object),
    merged: &mut Object,
    writer: &Writer<'_>,
    force: bool,
) -> Result<()> {
    let (changed, removed) = writer.compare(View::new(schema), before, after);
    let is_there = |entry: &Entry| entry.owner.version == after.api_version();
    let entries = entry::stored(merged.get("metadata.managedFields")).into_iter();
    let (mut there, mut entries): (Vec<_>, Vec<_>) = entries.partition(is_there);
    let conflicts = if force { Vec::new() } else { conflicts(&there, &changed, &Fields::new()) };
    if !conflicts.is_empty() {
        return Err(conflict_status(&conflicts));
    }
    release_fields(&mut there, &changed, &removed);
    entries.extend(there);
    set(merged, entries);
    Ok(())
}

/// Merges a configuration into an object, as an apply without a manager does.
///
/// # Errors
/// A message when the configuration does not fit its type, or would replace an atomic list or object as a
/// whole.
pub fn merge(
    schema: Option<&Schema>,
    object: &mut Object,
    config: &Map<String, Value>,
) -> std::result::Result<(), String> {
    let (view, mut errors, mut atomic) = (View::new(schema), Vec::new(), Vec::new());
    check::check_fields(view, config, "", &mut errors);
    if !errors.is_empty() {
        return Err(errors.join(", "));
    }
    check::atomic_fields(view, config, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(format!("may not mutate atomic arrays, maps or structs: {}", atomic.join(", ")));
    }
    walk::merge_fields(view, &mut object.0, config);
    Ok(())
}

/// An object's type, as messages name it: `apps/v1, Kind=Deployment`, `/v1, Kind=Pod`.
pub fn type_of(object: &Object) -> String {
    let version = object.api_version();
    let slash = if version.contains('/') { "" } else { "/" };
    format!("{slash}{version}, Kind={}", object.kind())
}

fn check_types(view: View<'_>, config: &Object) -> Result<()> {
    let mut errors = Vec::new();
    check::check_fields(view, &config.0, "", &mut errors);
    let why = match errors.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let (namespace, name) = (config.namespace(), config.name());
    let about = format!("{namespace}/{name}; {}", type_of(config));
    Err(Status::new(Reason::Unknown, format!("failed to create typed patch object ({about}): {why}")))
}

/// Whether two objects have the same managedFields, ignoring timestamps.
pub fn has_same_managers(one: &Object, other: &Object) -> bool {
    const PATH: &str = "metadata.managedFields";
    fn rest(entry: &Value) -> impl Iterator<Item = (&String, &Value)> {
        entry.as_object().into_iter().flatten().filter(|(name, _)| *name != "time")
    }
    fn owner(entry: &Value) -> [&Value; 4] {
        ["manager", "operation", "apiVersion", "subresource"].map(|name| &entry[name])
    }
    let (one, other) = (one.list_at(PATH), other.list_at(PATH));
    if one.len() != other.len() {
        return false;
    }
    if one == other {
        return true;
    }
    // The list is sorted by time, so equal entries may be at different positions.
    let mut by_owner: HashMap<[&Value; 4], Vec<&Value>> = HashMap::new();
    for entry in other {
        by_owner.entry(owner(entry)).or_default().push(entry);
    }
    one.iter().all(|entry| {
        by_owner.get(&owner(entry)).is_some_and(|all| all.iter().any(|other| rest(entry).eq(rest(other))))
    })
}

/// Whether two objects are equal, ignoring the metadata fields in `ignored`.
pub fn is_equal_ignoring(one: &Object, other: &Object, ignored: &[&str]) -> bool {
    let body = |(name, _): &(&String, &Value)| *name != "metadata";
    let metadata = |(name, _): &(&String, &Value)| !ignored.contains(&name.as_str());
    let [ours, theirs] = [one, other].map(|object| object.map_at("metadata").into_iter().flatten());
    // The status comes last, and is what differs most often.
    ours.filter(metadata).eq(theirs.filter(metadata))
        && one.0.iter().rev().filter(body).eq(other.0.iter().rev().filter(body))
}

/// The paths of the `changed` fields that `entries` own, each with its owner. Fields in `free` may be taken
/// over, so they are left out.
fn conflicts<'e>(entries: &'e [Entry], changed: &Fields, free: &Fields) -> Vec<(&'e Owner, String)> {
    let mut found: Vec<_> = entries
        .iter()
        .flat_map(|entry| {
            let mut fields = fields::intersection(&entry.fields, changed);
            fields::subtract(&mut fields, free);
            fields::paths(&fields).into_iter().map(|path| (&entry.owner, path))
        })
        .collect();
    found.sort_by_key(|(owner, _)| *owner);
    found
}

/// 409, with a cause for each field.
fn conflict_status(conflicts: &[(&Owner, String)]) -> Status {
    let text = match conflicts {
        [(owner, path)] => format!("1 conflict: conflict with {}: {path}", name(owner)),
        many => {
            let mut text = format!("{} conflicts:", many.len());
            for (i, (owner, path)) in many.iter().enumerate() {
                if i == 0 || many[i - 1].0 != *owner {
                    text += &format!("{}conflicts with {}:", if i == 0 { " " } else { "\n" }, name(owner));
                }
                text += &format!("\n- {path}");
            }
            text
        }
    };
    let status = Status::new(Reason::Conflict, format!("Apply failed with {text}"));
    conflicts.iter().fold(status.with_details(Details::default()), |status, (owner, path)| {
        status.with_cause("FieldManagerConflict", &format!("conflict with {}", name(owner)), path)
    })
}

/// A manager as messages name it.
fn name(owner: &Owner) -> String {
    let mut text = format!("{:?}", owner.manager);
    if !owner.subresource.is_empty() {
        text += &format!(" with subresource {:?}", owner.subresource);
    }
    if owner.operation == Operation::Update {
        text += &format!(" using {}", owner.version);
    }
    text
}

#[cfg(test)]
mod tests;
