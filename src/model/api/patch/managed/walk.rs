//! Typed operations on objects: compare, collect applied fields, merge, prune.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use serde_json::{Map, Value};

use super::fields::{self, Element, Fields};
use crate::schema::view::{Keys, MergeStrategy, View};

/// Difference between two values.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Fields that were added or have another value.
    pub(super) changed: Element,
    /// Fields that were removed.
    pub(super) removed: Element,
}

impl Difference {
    fn put(self, parent: &mut Difference, key: impl Into<String> + Copy) {
        self.changed.put(&mut parent.changed.below, key);
        self.removed.put(&mut parent.removed.below, key);
    }
}

/// A tree of the fields that no manager owns. A leaf excludes the whole field; an inner node only its listed
/// children.
#[derive(Clone, Copy, Default)]
pub(super) struct Unowned(pub(super) &'static [(&'static str, Unowned)]);

/// Compares an object with an older one, ignoring the unowned fields.
pub(super) fn compare_fields(view: View<'_>, old: &Fields, new: &Fields, unowned: Unowned) -> Difference {
    let mut difference = Difference::default();
    let added = new.keys().filter(|name| !old.contains_key(*name));
    for name in old.keys().chain(added) {
        let below = unowned.0.iter().find(|(own, _)| own == name).map(|(_, below)| *below);
        if below.is_none_or(|below| !below.0.is_empty())
            && let Some((view, _)) = view.field(name)
        {
            let below = below.unwrap_or_default();
            compare(view, old.get(name), new.get(name), below).put(&mut difference, Field(name));
        }
    }
    difference
}

/// Compares a value with an older one.
fn compare(view: View<'_>, old: Option<&Value>, new: Option<&Value>, unowned: Unowned) -> Difference {
    let mut difference = Difference {
        changed: Element::leaf(old.is_none() && new.is_some()),
        removed: Element::leaf(old.is_some() && new.is_none()),
    };
    match merge_strategy(view, old.unwrap_or(&Value::Null), new.unwrap_or(&Value::Null)) {
        MergeStrategy::None => difference.changed.own = new.is_some() && old != new,
        MergeStrategy::Fields | MergeStrategy::Items if old == new => {}
        MergeStrategy::Fields => {
            let Difference { changed, removed } = compare_fields(view, &map(old), &map(new), unowned);
            (difference.changed.below, difference.removed.below) = (changed.below, removed.below);
        }
        MergeStrategy::Items => compare_items(view, list(old), list(new), &mut difference),
    }
    difference
}

fn compare_items(view: View<'_>, old: &[Value], new: &[Value], difference: &mut Difference) {
    let mut items: BTreeMap<String, [Vec<&Value>; 2]> = BTreeMap::new();
    for (side, list) in [old, new].into_iter().enumerate() {
        list.iter().for_each(|item| items.entry(key(view, item)).or_default()[side].push(item));
    }
    for (key, [old, new]) in &items {
        if old.len() < 2 && new.len() < 2 {
            let (old, new) = (old.first().copied(), new.first().copied());
            compare(view.item(), old, new, Unowned::default()).put(difference, key.as_str());
        } else if old != new {
            // Duplicate items cannot be told apart: they change together, and replace a single item as a whole.
            let alone = |old, new| compare(view.item(), old, new, Unowned::default());
            let changed = match new[..] {
                [one] => alone(None, Some(one)).changed,
                _ => Element::leaf(!new.is_empty()),
            };
            let removed = match old[..] {
                [one] => alone(Some(one), None).removed,
                _ => Element::leaf(new.is_empty()),
            };
            Difference { changed, removed }.put(difference, key.as_str());
        }
    }
}

/// How two values of one type merge. If both are null or empty, one replaces the other: null and empty are
/// different values.
fn merge_strategy(view: View<'_>, one: &Value, other: &Value) -> MergeStrategy {
    match (view.merge_strategy(one), view.merge_strategy(other)) {
        _ if is_empty(one) && is_empty(other) => MergeStrategy::None,
        (MergeStrategy::None, parts) if one.is_null() => parts,
        (parts, MergeStrategy::None) if other.is_null() => parts,
        (one, other) if one == other => one,
        _ => MergeStrategy::None,
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(map) => map.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    }
}

fn map(value: Option<&Value>) -> Cow<'_, Map<String, Value>> {
    value.and_then(Value::as_object).map_or_else(|| Cow::Owned(Map::new()), Cow::Borrowed)
}

fn list(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Key of a field, formatted only when it is inserted: most fields do not differ.
#[derive(Clone, Copy)]
struct Field<'a>(&'a str);

impl From<Field<'_>> for String {
    fn from(field: Field<'_>) -> Self {
        ["f:", field.0].concat()
    }
}

/// Key of a list item in a set of fields.
pub(super) fn key(list: View<'_>, item: &Value) -> String {
    let (mut keys, of) = (Map::new(), list.item());
    let mut add = |name: &str| {
        if let Some(value) = item.get(name).cloned().or_else(|| of.default_of(name)) {
            keys.insert(name.to_owned(), value);
        }
    };
    match list.keys() {
        Keys::Values => return format!("v:{item}"),
        Keys::Builtin(names) => names.split(',').for_each(&mut add),
        Keys::Custom(names) => names.iter().for_each(|name| add(name)),
    }
    format!("k:{}", Value::Object(keys))
}

/// Fields that an applied configuration sets.
pub(super) fn applied_fields(view: View<'_>, map: &Fields) -> Fields {
    let mut fields = Fields::new();
    for (name, value) in map {
        let Some((view, declared)) = view.field(name) else { continue };
        let mut part = applied(view, value);
        part.own |= !declared || value.is_null() || value.as_object().is_some_and(Map::is_empty);
        part.put(&mut fields, Field(name));
    }
    fields
}

fn applied(view: View<'_>, value: &Value) -> Element {
    let mut element = Element::default();
    match (view.merge_strategy(value), value) {
        (MergeStrategy::Fields, Value::Object(map)) => element.below = applied_fields(view, map),
        (MergeStrategy::Items, Value::Array(items)) => {
            for item in items {
                let part = Element { own: true, ..applied(view.item(), item) };
                part.put(&mut element.below, key(view, item));
            }
        }
        _ => element.own = true,
    }
    element
}

/// Merges an applied configuration into the live object.
pub(super) fn merge_fields(view: View<'_>, live: &mut Fields, applied: &Fields) {
    for (name, value) in applied {
        match (live.get_mut(name), view.field(name)) {
            (Some(live), Some((view, _))) => merge(view, live, value),
            _ => drop(live.insert(name.clone(), value.clone())),
        }
    }
}

fn merge(view: View<'_>, live: &mut Value, applied: &Value) {
    match (merge_strategy(view, live, applied), live, applied) {
        (MergeStrategy::None, live, applied) => *live = applied.clone(),
        (MergeStrategy::Fields, live @ Value::Null, _) | (MergeStrategy::Items, live @ Value::Null, _) => {
            *live = applied.clone()
        }
        (_, Value::Object(live), Value::Object(applied)) => merge_fields(view, live, applied),
        (_, Value::Array(live), Value::Array(applied)) => merge_items(view, live, applied),
        // An applied null does not remove the entries of other managers.
        _ => {}
    }
}

/// Merges list items. Applied items keep their order in the configuration; other items keep their places
/// between them.
fn merge_items(view: View<'_>, live: &mut Vec<Value>, applied: &[Value]) {
    // In reverse, so that the first of two items with one key counts.
    let wanted: HashMap<String, usize> =
        applied.iter().map(|item| key(view, item)).zip(0..applied.len()).rev().collect();
    let old = std::mem::take(live);
    let places: Vec<Option<usize>> = old.iter().map(|item| wanted.get(&key(view, item)).copied()).collect();
    let mut partners: Vec<Vec<&Value>> = vec![Vec::new(); applied.len()];
    places
        .iter()
        .zip(&old)
        .filter_map(|(at, item)| Some(((*at)?, item)))
        .for_each(|(at, item)| partners[at].push(item));
    let merged = |at: usize| match partners[at].as_slice() {
        [one] => {
            let mut item = (*one).clone();
            merge(view.item(), &mut item, &applied[at]);
            item
        }
        _ => applied[at].clone(),
    };
    let mut next = 0;
    let mut shared = (0..applied.len()).filter(|at| !partners[*at].is_empty()).peekable();
    for (place, item) in places.iter().zip(&old) {
        match place {
            None => live.push(item.clone()),
            Some(at) if shared.next_if_eq(at).is_some() => {
                live.extend((next..=*at).map(merged));
                next = at + 1;
            }
            Some(_) => {}
        }
    }
    live.extend((next..applied.len()).map(merged));
}

/// Removes the fields that were applied before and are owned by no manager now.
pub(super) fn prune_fields(view: View<'_>, map: &mut Fields, before: &Fields, now: &Fields) {
    map.retain(|name, value| match view.field(name) {
        Some((view, declared)) => keep(view, declared, &String::from(Field(name)), value, (before, now)),
        None => true,
    });
}

/// Whether a value is kept; prunes it if so.
fn keep(
    view: View<'_>,
    declared: bool,
    key: &str,
    value: &mut Value,
    (before, now): (&Fields, &Fields),
) -> bool {
    let Some(before) = fields::below(before, key) else { return true };
    let now = fields::below(now, key);
    // A field that the schema declares counts as owned if anything below it is owned. An entry of a map or
    // list counts only if the entry itself is owned.
    let counts = |below: &Fields| declared || fields::is_member(below);
    if counts(before) && !now.is_some_and(counts) {
        return false;
    }
    prune(view, value, before, now.unwrap_or(&Fields::new()));
    true
}

/// Prunes a value; it becomes null if nothing is left of it.
fn prune(view: View<'_>, value: &mut Value, before: &Fields, now: &Fields) {
    let (parts, full) = (view.merge_strategy(value), !is_empty(value));
    match value {
        Value::Object(map) if parts == MergeStrategy::Fields => prune_fields(view, map, before, now),
        Value::Array(items) if parts == MergeStrategy::Items => {
            items.retain_mut(|item| keep(view.item(), false, &key(view, item), item, (before, now)));
        }
        _ => {}
    }
    if full && is_empty(value) {
        *value = Value::Null;
    }
}
