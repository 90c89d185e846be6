//! Entries of `metadata.managedFields`: manager, operation, time and fields.

use serde_json::{Map, Value};

use super::fields::{self, Fields};

/// Limit of entries with the operation Update; the oldest ones above it are merged.
const MAX_UPDATERS: usize = 10;
/// Manager of the merged entries.
const ANCIENT_CHANGES: &str = "ancient-changes";

/// Operation of a manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    Update,
}

impl Operation {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// Owner of a set of fields. For the operation Apply, a manager counts as the same owner in every API
/// version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) manager: String,
    pub(super) operation: Operation,
    pub(super) version: String,
    pub(super) subresource: String,
}

impl Owner {
    pub(super) fn is(&self, other: &Self) -> bool {
        (&self.manager, self.operation, &self.subresource)
            == (&other.manager, other.operation, &other.subresource)
            && (self.operation == Operation::Apply || self.version == other.version)
    }
}

/// An entry of the list.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) owner: Owner,
    /// Time of the last write in RFC 3339 without fractions, so that strings sort by time; empty if unknown.
    pub(super) time: String,
    pub(super) fields: Fields,
}

/// Reads a list that the API server wrote.
pub(super) fn stored(list: Option<&Value>) -> Vec<Entry> {
    let entries = list.and_then(Value::as_array).into_iter().flatten();
    entries.filter_map(|entry| read(entry, |fields| fields.as_object().cloned())).collect()
}

/// Reads a list that a client wrote; `None` when an entry is invalid.
pub(super) fn from_client(list: &Value) -> Option<Vec<Entry>> {
    list.as_array()?.iter().map(|entry| read(entry, fields::read)).collect()
}

fn read(entry: &Value, fields: impl Fn(&Value) -> Option<Fields>) -> Option<Entry> {
    let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    let operation = match entry["operation"].as_str()? {
        "Apply" => Operation::Apply,
        "Update" => Operation::Update,
        _ => return None,
    };
    let version = text("apiVersion");
    if version.is_empty() || !matches!(entry["fieldsType"].as_str(), None | Some("" | "FieldsV1")) {
        return None;
    }
    let owner = Owner { manager: text("manager"), operation, version, subresource: text("subresource") };
    let fields = entry.get("fieldsV1").map_or_else(|| Some(Fields::new()), fields)?;
    let time = meta::time::parse(&text("time")).map(meta::time::format).unwrap_or_default();
    Some(Entry { owner, time, fields })
}

/// The list in Kubernetes' order: Apply before Update, then by time.
pub(super) fn write(mut entries: Vec<Entry>) -> Value {
    entries.retain(|entry| !entry.fields.is_empty());
    entries
        .sort_by(|a, b| (a.owner.operation, &a.time, &a.owner).cmp(&(b.owner.operation, &b.time, &b.owner)));
    entries.into_iter().map(write_entry).collect()
}

fn write_entry(entry: Entry) -> Value {
    let Owner { manager, operation, version, subresource } = entry.owner;
    let texts = [
        ("apiVersion", version),
        ("fieldsType", "FieldsV1".into()),
        ("manager", manager),
        ("operation", operation.as_str().into()),
        ("subresource", subresource),
        ("time", entry.time),
    ];
    let mut map = Map::new();
    map.extend(
        texts.into_iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| (name.into(), text.into())),
    );
    map.insert("fieldsV1".into(), entry.fields.into());
    map.into()
}

/// Merges the oldest entries of the operation Update when there are too many.
pub(super) fn merge_oldest(entries: &mut Vec<Entry>) {
    let updates = |entry: &Entry| entry.owner.operation == Operation::Update;
    let mut left = entries.iter().filter(|entry| updates(entry)).count();
    if left <= MAX_UPDATERS {
        return;
    }
    entries.sort_by(|a, b| (&a.time, &a.owner).cmp(&(&b.time, &b.owner)));
    let mut kept: Vec<Entry> = Vec::new();
    // Index of the oldest Update entry of each version: later ones are merged into it.
    let mut oldest: Vec<usize> = Vec::new();
    for entry in std::mem::take(entries) {
        let same = |at: &&usize| kept[**at].owner.version == entry.owner.version;
        match oldest.iter().find(same).copied() {
            Some(at) if updates(&entry) && left > MAX_UPDATERS => {
                let owner = &mut kept[at].owner;
                (owner.manager, owner.subresource) = (ANCIENT_CHANGES.into(), String::new());
                fields::add(&mut kept[at].fields, &entry.fields);
                kept[at].time = entry.time;
                left -= 1;
                continue;
            }
            None if updates(&entry) && left > MAX_UPDATERS => oldest.push(kept.len()),
            _ => {}
        }
        kept.push(entry);
    }
    *entries = kept;
}
