//! Defaulting: absent fields get their default. Null in a non-nullable field counts as absent.

use serde_json::{Map, Value};

use super::node::Node;

impl Node {
    /// Applies defaults and returns whether anything changed.
    pub(super) fn fill(&self, value: &mut Value) -> bool {
        match value {
            Value::Object(map) => self.fill_fields(map),
            Value::Array(items) => match &self.items {
                Some(node) => items.iter_mut().fold(false, |changed, item| node.fill(item) | changed),
                None => false,
            },
            _ => false,
        }
    }

    fn fill_fields(&self, map: &mut Map<String, Value>) -> bool {
        let mut changed = false;
        for (name, node) in &self.properties {
            let Some(default) = &node.default else { continue };
            if map.get(&**name).is_none_or(|value| value.is_null() && !node.nullable) {
                map.insert(name.to_string(), (**default).clone());
                changed = true;
            }
        }
        map.retain(|name, value| match self.field(name) {
            Some(node) if value.is_null() && !node.nullable => {
                changed = true;
                false
            }
            Some(node) => {
                changed |= node.fill(value);
                true
            }
            None => true,
        });
        changed
    }
}
