//! Pruning: removes the fields that a schema does not declare.

use serde_json::Value;

use super::{
    embedded,
    node::{Additional, Node},
};
use crate::{lazy_path::LazyPath, schema::builtin};

impl Node {
    pub(super) fn prune(&self, value: &mut Value, at: &LazyPath<'_>, removed: &mut Vec<String>) {
        match value {
            Value::Object(_) => self.prune_fields(value, at, self.embedded, removed),
            Value::Array(items) => {
                let Some(node) = &self.items else { return };
                for (i, item) in items.iter_mut().enumerate() {
                    node.prune(item, &LazyPath::Index(at, i), removed);
                }
            }
            _ => {}
        }
    }

    /// Prunes an object's fields. With `resource`, `apiVersion`, `kind` and `metadata` count as declared.
    pub(super) fn prune_fields(
        &self,
        value: &mut Value,
        at: &LazyPath<'_>,
        resource: bool,
        removed: &mut Vec<String>,
    ) {
        let Some(map) = value.as_object_mut() else { return };
        map.retain(|name, value| {
            let below = LazyPath::Field(at, name);
            if resource && matches!(name.as_str(), "apiVersion" | "kind") {
                return true;
            }
            if resource && name == "metadata" {
                prune_metadata(value, &below, removed);
                return true;
            }
            let free = self.preserve || matches!(self.additional.as_deref(), Some(Additional::Anything));
            match self.field(name) {
                Some(node) => node.prune(value, &below, removed),
                None if free => {}
                None => {
                    below.report(removed);
                    return false;
                }
            }
            true
        });
    }
}

fn prune_metadata(value: &mut Value, at: &LazyPath<'_>, removed: &mut Vec<String>) {
    let Some(t) = embedded::object_meta() else { return };
    let mut unknown = Vec::new();
    builtin::prune(t, value, &mut unknown);
    unknown.iter().for_each(|name| LazyPath::Field(at, name).report(removed));
}

/// Writes whole numbers as integers: `3.0` and `3` are one number in JSON.
pub(crate) fn whole_numbers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(whole_numbers),
        Value::Object(map) => map.values_mut().for_each(whole_numbers),
        value => {
            if let Some(integer) = integer(value) {
                *value = integer.into();
            }
        }
    }
}

/// Converts a float to an integer if it has no fraction and is in the exactly representable range.
pub(super) fn integer(value: &Value) -> Option<i64> {
    const EXACT: f64 = 9_007_199_254_740_991.0;
    let number = value.as_f64().filter(|n| value.is_f64() && n.fract() == 0.0 && n.abs() <= EXACT)?;
    Some(number as i64)
}
