//! Limits on the nesting of objects. The JSON parser's limit on requests is not enough: patches, defaults, managed
//! fields and JSON inside protobuf all add levels afterwards.

use meta::{Object, Result, Status};
use serde_json::Value;

/// The most levels that the JSON parser reads.
pub(crate) const MAX_DEPTH: usize = 127;
/// A list puts two levels around its items, and one item that is too deep would make it unreadable for controllers.
const MAX_STORED_DEPTH: usize = MAX_DEPTH - 2;

/// Checks that an object can be read again after it is stored.
///
/// # Errors
/// 400 if it nests too deeply.
pub fn check_storable(object: &Object) -> Result<()> {
    match object.0.iter().find(|(_, value)| !nests_within(value, MAX_STORED_DEPTH - 1)) {
        Some((field, _)) => Err(Status::bad_request(format!(
            "the object, with its managedFields, nests deeper than {MAX_STORED_DEPTH} levels in {field:?}"
        ))),
        None => Ok(()),
    }
}

/// Whether the value nests at most `levels` deep. Recurses no further than that.
pub(crate) fn nests_within(value: &Value, levels: usize) -> bool {
    let inside = |v: &Value| levels > 0 && nests_within(v, levels - 1);
    match value {
        Value::Array(items) => levels > 0 && items.iter().all(inside),
        Value::Object(map) => levels > 0 && map.values().all(inside),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec::protobuf;

    #[test]
    fn an_object_is_storable_if_its_list_is_readable() {
        for levels in 120..=MAX_DEPTH {
            let data = (0..levels).fold(json!(1), |inner, _| json!([inner]));
            let sent = json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "data": data});
            let object = protobuf::read(&protobuf::write(&sent).unwrap()).unwrap();
            let list = json!({"items": [object.0]}).to_string();
            assert_eq!(check_storable(&object).is_ok(), list.parse::<Value>().is_ok(), "{levels}");
        }
    }
}
