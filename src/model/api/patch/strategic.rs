//! Strategic merge patch: a merge patch that merges lists by key, with the directives `$patch`,
//! `$retainKeys`, `$setElementOrder/…` and `$deleteFromPrimitiveList/…`.
//!
//! Lists are ordered as upstream: by `$setElementOrder`, or else in the patch's order. Patched items come
//! before server-only items, unless those preceded them in the original.

use std::collections::{HashMap, HashSet};

use meta::{Result, Status, status::Reason};
use serde_json::{Map, Value};

use crate::schema::{
    Schema,
    types::{Field, Shape, Type},
};

/// Each repetition of a merge key merges its item again, with all its lists.
const MAX_REPEATED_KEYS: usize = 100;

const PATCH: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";

/// The patch types for kinds that do not support strategic merge.
const OTHER_PATCH_TYPES: &[&str] =
    &["application/json-patch+json", "application/merge-patch+json", "application/apply-patch+yaml"];

/// The object with the patch merged into it, by the merge keys of the kind's schema.
///
/// # Errors
/// 415 for a kind without such a schema (custom resources); 400 for malformed directives; 422 for lists that
/// cannot be merged.
pub fn strategic(original: Value, patch: &Value, schema: Option<&Schema>) -> Result<Value> {
    let Some(t) = schema.and_then(Schema::definition) else {
        return Err(Status::unsupported_media_type(OTHER_PATCH_TYPES));
    };
    let (Value::Object(original), Value::Object(patch)) = (original, patch) else {
        return Err(Status::bad_request("invalid JSON document"));
    };
    Ok(Value::Object(merge_map(original, patch, Some(t))?))
}

type Json = Map<String, Value>;

fn merge_map(mut original: Json, patch: &Json, t: Option<&'static Type>) -> Result<Json> {
    match patch.get(PATCH).map(|p| p.as_str().unwrap_or_default()) {
        None => {}
        Some("replace") => return Ok(without_directive(patch)),
        Some("delete") => return Ok(Json::new()),
        Some(other) => return Err(Status::bad_request(format!("unknown patch type found: {other}"))),
    }
    retain_keys(&mut original, patch)?;
    let before: Vec<_> = element_orders(patch).map(|(name, _)| original.get(name).cloned()).collect();
    for (name, value) in patch {
        if let Some(name) = name.strip_prefix(DELETE) {
            delete_scalars(&mut original, name, value);
        }
    }
    for (name, value) in patch.iter().filter(|(name, _)| !is_directive(name)) {
        match (original.remove(name), value) {
            (_, Value::Null) => {}
            (None, value) => original.extend(cleaned(value).map(|value| (name.clone(), value))),
            (Some(old), value) => {
                let field = t.and_then(|t| t.field(name));
                let merged = merge_value(old, value, field, t)?;
                original.extend(merged.map(|value| (name.clone(), value)));
            }
        }
    }
    for ((name, order), before) in element_orders(patch).zip(before) {
        let key = t.and_then(|t| t.field(name)).map_or("", |f| f.patch_key);
        set_order(&mut original, name, order, before.as_ref(), patch, key)?;
    }
    Ok(original)
}

fn element_orders(patch: &Json) -> impl Iterator<Item = (&str, &Value)> {
    patch.iter().filter_map(|(name, value)| Some((name.strip_prefix(ORDER)?, value)))
}

fn is_directive(name: &str) -> bool {
    name == PATCH || name == RETAIN || name.starts_with(ORDER) || name.starts_with(DELETE)
}

fn merge_value(
    old: Value,
    patch: &Value,
    field: Option<&'static Field>,
    owner: Option<&Type>,
) -> Result<Option<Value>> {
    let has = |what: &str| field.is_some_and(|f| f.patch_strategy.split(',').any(|s| s == what));
    match (old, patch) {
        (Value::Object(old), Value::Object(patch)) if !has("replace") => {
            let (target, values) = field.map_or((None, None), |f| (f.shape.target(), map_values(&f.shape)));
            merge_map_of(old, patch, target, values).map(|map| Some(map.into()))
        }
        (Value::Array(old), Value::Array(patch)) if has("merge") => {
            let field = field.expect("it has a strategy");
            merge_list(old, patch, field, owner).map(|list| Some(list.into()))
        }
        // A replacing list is taken verbatim, so a directive item ends up as an empty item.
        (Value::Array(_), Value::Array(_)) => Ok(Some(patch.clone())),
        _ => Ok(cleaned(patch)),
    }
}

/// The struct type of a map's values.
fn map_values(shape: &Shape) -> Option<&'static Type> {
    match shape {
        Shape::Map(values) => values.target(),
        _ => None,
    }
}

fn merge_map_of(
    old: Json,
    patch: &Json,
    t: Option<&'static Type>,
    values: Option<&'static Type>,
) -> Result<Json> {
    let Some(values) = values else { return merge_map(old, patch, t) };
    let (mut nested, mut plain) = (Vec::new(), Json::new());
    for (name, value) in patch {
        match (old.get(name), value) {
            (Some(Value::Object(old)), Value::Object(patch)) if !is_directive(name) => {
                nested.push((name.clone(), merge_map(old.clone(), patch, Some(values))?));
            }
            _ => {
                plain.insert(name.clone(), value.clone());
            }
        }
    }
    let mut merged = merge_map(old, &plain, t)?;
    merged.extend(nested.into_iter().map(|(name, map)| (name, Value::Object(map))));
    Ok(merged)
}

/// `$retainKeys`: only these fields of the original stay.
fn retain_keys(original: &mut Json, patch: &Json) -> Result<()> {
    let Some(keys) = patch.get(RETAIN) else { return Ok(()) };
    let Some(keys) = keys.as_array() else {
        return Err(Status::bad_request("invalid patch format of retainKeys"));
    };
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let kept = |name: &String| keys.contains(name.as_str());
    let stray = patch.iter().find(|(name, value)| !is_directive(name) && !value.is_null() && !kept(name));
    if stray.is_some() {
        return Err(Status::bad_request(
            "invalid patch format of retainKeys: it does not contain all fields of the patch",
        ));
    }
    original.retain(|name, _| kept(name));
    Ok(())
}

/// `$deleteFromPrimitiveList`: removes the values from a list. Null removes the field; other non-lists are
/// ignored.
fn delete_scalars(original: &mut Json, name: &str, values: &Value) {
    match (original.get_mut(name), values) {
        (_, Value::Null) => drop(original.remove(name)),
        (Some(Value::Array(list)), Value::Array(values)) => {
            let values: HashSet<&Value> = values.iter().collect();
            list.retain(|item| !values.contains(item));
        }
        _ => {}
    }
}

fn merge_list(old: Vec<Value>, patch: &[Value], field: &Field, owner: Option<&Type>) -> Result<Vec<Value>> {
    if patch.iter().chain(&old).any(Value::is_array) {
        return Err(unprocessable("lists of lists are not supported".to_owned()));
    }
    if !patch.iter().chain(&old).any(Value::is_object) {
        return Ok(merge_scalars(old, patch));
    }
    let key = field.patch_key;
    if key.is_empty() {
        let name = owner.map_or("", |owner| owner.short);
        return Err(unprocessable(format!("cannot merge lists without merge key for {name}")));
    }
    let item_type = match &field.shape {
        Shape::List(item) => item.target(),
        _ => None,
    };
    let (old, patch) = apply_item_directives(old, patch, key)?;
    let ids = patch.iter().map(|item| merge_key(item, key)).collect::<Result<HashSet<_>>>()?;
    if patch.len() - ids.len() > MAX_REPEATED_KEYS {
        return Err(Status::too_large(format!(
            "a list in the patch repeats more than {MAX_REPEATED_KEYS} values of {key}"
        )));
    }
    let mut list = old.clone();
    let mut places = Places::of(&old, key);
    for item in &patch {
        let id = merge_key(item, key)?;
        match places.get(item) {
            Some(at) => {
                let (Value::Object(old), Value::Object(item)) = (list[at].take(), item) else { continue };
                list[at] = Value::Object(merge_map(old, item, item_type)?);
            }
            None => {
                let Some(new) = cleaned(item) else { continue };
                places.first.insert(id, list.len());
                list.push(new);
            }
        }
    }
    Ok(ordered(list, &patch, &old, key))
}

fn merge_scalars(old: Vec<Value>, patch: &[Value]) -> Vec<Value> {
    let mut seen = HashSet::new();
    let merged = old.iter().chain(patch).filter(|item| seen.insert(*item)).cloned().collect();
    ordered(merged, patch, &old, "")
}

/// Applies items with `$patch`: `delete` removes one item of the original, `replace` removes all. Returns the
/// remaining items of the original and of the patch.
fn apply_item_directives(
    mut old: Vec<Value>,
    patch: &[Value],
    key: &str,
) -> Result<(Vec<Value>, Vec<Value>)> {
    let mut rest = Vec::new();
    let mut deleted = HashSet::new();
    let mut replace = false;
    for item in patch {
        match item.get(PATCH).map(|p| p.as_str().unwrap_or_default()) {
            None => rest.push(item.clone()),
            Some("delete") => _ = deleted.insert(merge_key(item, key)?),
            Some("replace") => replace = true,
            Some("merge") => {
                return Err(unprocessable("merging lists cannot yet be specified in the patch".to_owned()));
            }
            Some(other) => return Err(Status::bad_request(format!("unknown patch type found: {other}"))),
        }
    }
    old.retain(|item| item.get(key).is_none_or(|id| !deleted.contains(id)));
    Ok(if replace { (rest, Vec::new()) } else { (old, rest) })
}

fn merge_key<'a>(item: &'a Value, key: &str) -> Result<&'a Value> {
    item.get(key)
        .ok_or_else(|| unprocessable(format!("map: {item} does not contain declared merge key: {key}")))
}

fn unprocessable(text: String) -> Status {
    Status::new(Reason::Invalid, text)
}

fn set_order(
    original: &mut Json,
    name: &str,
    order: &Value,
    before: Option<&Value>,
    patch: &Json,
    key: &str,
) -> Result<()> {
    let malformed = || Status::bad_request("invalid patch format of setElementOrder list");
    let order = order.as_array().ok_or_else(malformed)?;
    let named = patch.get(name).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    if !is_in_order(named, order, key) {
        let text = format!(
            "The order in patch list:\n{}\n doesn't match {ORDER} list:\n{}",
            patch[name],
            Value::Array(order.clone())
        );
        return Err(Status::bad_request(text));
    }
    if let Some(Value::Array(list)) = original.get_mut(name) {
        let before = before.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        let server = after_deletions(before, named, key);
        *list = ordered(std::mem::take(list), order, &server, key);
    }
    Ok(())
}

/// Whether the patch's items appear in the order of `order`. Items with the same key each need their own
/// entry.
fn is_in_order(patch: &[Value], order: &[Value], key: &str) -> bool {
    let mut places = order.iter();
    order.is_empty()
        || patch.iter().filter(|item| item.get(PATCH).is_none()).all(|item| {
            places.any(|place| identity(item, key).is_some_and(|id| identity(place, key) == Some(id)))
        })
}

/// The server's list after the patch's deletions, with new items filling the freed slots.
fn after_deletions(before: &[Value], patch: &[Value], key: &str) -> Vec<Value> {
    let (deleted, new): (Vec<_>, Vec<_>) = patch.iter().partition(|item| item.get(PATCH).is_some());
    let deleted = Places::of(deleted, key);
    let mut left: Vec<_> =
        before.iter().filter(|item| key.is_empty() || deleted.get(item).is_none()).collect();
    let mut known: HashSet<&Value> = left.iter().filter_map(|item| identity(item, key)).collect();
    let free = before.len() - left.len();
    left.extend(
        new.into_iter().filter(|item| identity(item, key).is_none_or(|id| known.insert(id))).take(free),
    );
    left.into_iter().cloned().collect()
}

/// The value of an item's merge key or, without one, the item.
fn identity<'a>(item: &'a Value, key: &str) -> Option<&'a Value> {
    if key.is_empty() { Some(item) } else { item.get(key) }
}

/// The index of the first item with each identity in a list.
struct Places<'a> {
    key: &'a str,
    first: HashMap<&'a Value, usize>,
}

impl<'a> Places<'a> {
    fn of(list: impl IntoIterator<Item = &'a Value>, key: &'a str) -> Self {
        let mut first = HashMap::new();
        for (place, item) in list.into_iter().enumerate() {
            if let Some(id) = identity(item, key) {
                first.entry(id).or_insert(place);
            }
        }
        Self { key, first }
    }

    fn get(&self, item: &Value) -> Option<usize> {
        self.first.get(identity(item, self.key)?).copied()
    }
}

/// Sorts the list in the patch's order. Items that the patch does not name keep their server order.
fn ordered(list: Vec<Value>, patch: &[Value], server: &[Value], key: &str) -> Vec<Value> {
    let mut merged = Vec::with_capacity(list.len());
    let patch = Places::of(patch, key);
    let server = Places::of(server, key);
    let (named, others) = list.into_iter().partition(|item| patch.get(item).is_some());
    let mut named = sorted(named, &patch).into_iter().peekable();
    let mut others = sorted(others, &server).into_iter().peekable();
    while let (Some(n), Some(o)) = (named.peek(), others.peek()) {
        let (at_named, at_other) = (server.get(n), server.get(o));
        let other_first = at_named.is_some() && at_other.is_some() && at_other < at_named;
        merged.extend(if other_first { others.next() } else { named.next() });
    }
    merged.extend(named);
    merged.extend(others);
    merged
}

/// Sorts items by their position in `order`. An item that is missing from it comes before all items that preceded it.
fn sorted(list: Vec<Value>, order: &Places<'_>) -> Vec<Value> {
    let mut lowest = usize::MAX;
    let mut ranked = Vec::with_capacity(list.len());
    for (index, item) in list.into_iter().enumerate() {
        let place = order.get(&item);
        lowest = lowest.min(place.unwrap_or(lowest));
        let rank = match place {
            Some(place) => (place, true, index),
            None => (lowest, false, usize::MAX - index),
        };
        ranked.push((rank, item));
    }
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

fn without_directive(patch: &Json) -> Json {
    patch
        .iter()
        .filter(|(name, _)| *name != PATCH)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Cleans a patch value that has no counterpart in the original: nulls and maps with `$patch` are dropped. As
/// in Kubernetes, other directives stay, and count as unknown fields in a struct or mistyped values in a map.
fn cleaned(value: &Value) -> Option<Value> {
    Some(match value {
        Value::Object(map) if map.get(PATCH).is_some_and(|p| !p.is_null()) => return None,
        Value::Object(map) => {
            let fields = map.iter().filter(|(_, value)| !value.is_null());
            fields.filter_map(|(name, value)| Some((name.clone(), cleaned(value)?))).collect()
        }
        Value::Array(items) => items.iter().filter_map(cleaned).collect(),
        other => other.clone(),
    })
}

#[cfg(test)]
mod tests;
