//! JSON patch (RFC 6902), with Kubernetes' limits and error messages.

use meta::{Result, Status, status::Reason};
use serde_json::Value;

use crate::codec::depth::{MAX_DEPTH, nests_within};

/// More operations than this are refused, as upstream does.
pub const MAX_OPERATIONS: usize = 10_000;

/// A patched object may not grow beyond what a request may carry, in bytes of JSON.
const MAX_BYTES: usize = 3 * 1024 * 1024;

/// Applies all operations of a patch atomically.
///
/// # Errors
/// 400 when the patch is malformed, 413 when it is too long, 422 when an operation does not apply.
pub fn json(original: Value, patch: &Value) -> Result<Value> {
    let mut patching = Patching::new(original, patch)?;
    patching.advance(MAX_OPERATIONS)?;
    patching.finish()
}

/// A patch that is being applied, for a caller that may give up between its operations.
pub struct Patching<'a> {
    patched: Value,
    operations: std::iter::Enumerate<std::slice::Iter<'a, Value>>,
    /// Each copy can double the object. So their sum is limited, as in Kubernetes.
    allowance: usize,
}

impl<'a> Patching<'a> {
    /// Checks the form of a patch.
    ///
    /// # Errors
    /// 400 when the patch is malformed, 413 when it is too long.
    pub fn new(original: Value, patch: &'a Value) -> Result<Self> {
        let count = patch.as_array().map_or(0, Vec::len);
        if count > MAX_OPERATIONS {
            let text =
                format!("The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {count}");
            return Err(Status::too_large(text));
        }
        let operations = patch.as_array().filter(|list| list.iter().all(Value::is_object));
        let operations = operations
            .ok_or_else(|| Status::bad_request("error decoding patch: a JSON patch is a list of objects"))?;
        Ok(Self { patched: original, operations: operations.iter().enumerate(), allowance: MAX_BYTES })
    }

    /// Applies the next `count` operations, and returns whether there are more.
    ///
    /// # Errors
    /// 422 when an operation does not apply, 413 when the copies are too large.
    pub fn advance(&mut self, count: usize) -> Result<bool> {
        for (i, operation) in self.operations.by_ref().take(count) {
            let Some(operation) = to_rfc6902(operation.clone(), &self.patched) else { continue };
            let operation: [json_patch::PatchOperation; 1] = [serde_json::from_value(operation)
                .map_err(|e| Status::new(Reason::Invalid, format!("error decoding patch: {e}")))?];
            json_patch::patch_unsafe(&mut self.patched, &operation).map_err(|e| unprocessable(&e, i))?;
            check_destination(&self.patched, &operation[0], &mut self.allowance)?;
        }
        Ok(self.operations.len() > 0)
    }

    /// The result, once no operation is left.
    ///
    /// # Errors
    /// 413 when copies have made it too large.
    pub fn finish(self) -> Result<Value> {
        if self.allowance < MAX_BYTES {
            charge(&self.patched, &mut { MAX_BYTES })?;
        }
        Ok(self.patched)
    }
}

/// Rewrites an operation in Kubernetes' dialect to one of RFC 6902; `None` if there is nothing to do. In that
/// dialect, negative indices count from the end of a list, and an absent field or `value` is null.
fn to_rfc6902(mut operation: Value, document: &Value) -> Option<Value> {
    let inserts = matches!(operation["op"].as_str(), Some("add" | "copy"));
    for (field, inserts) in [("path", inserts), ("from", false)] {
        if let Some(path) = operation[field].as_str().filter(|path| path.contains("/-")) {
            operation[field] = resolve_negative_indices(path, document, inserts).into();
        }
    }
    let is_absent = |field: &str| {
        let path = operation[field].as_str().unwrap_or_default();
        let parent = path.rsplit_once('/').and_then(|(parent, _)| document.pointer(parent));
        parent.is_some_and(Value::is_object) && document.pointer(path).is_none()
    };
    match operation["op"].as_str() {
        Some("test") if operation["value"].is_null() && is_absent("path") => return None,
        Some("replace") if is_absent("path") => operation["op"] = "add".into(),
        Some("copy") if is_absent("from") => {
            (operation["op"], operation["value"]) = ("add".into(), Value::Null)
        }
        _ => {}
    }
    operation.as_object_mut()?.entry("value").or_insert(Value::Null);
    Some(operation)
}

/// A path whose negative indices are counted from the start of their lists. If the operation `inserts`, -1 in
/// the last place is the position after the last item.
fn resolve_negative_indices(path: &str, document: &Value, inserts: bool) -> String {
    let mut tokens = path.split('/').peekable();
    let (mut resolved, mut at) = (tokens.next().unwrap_or_default().to_owned(), Some(document));
    while let Some(token) = tokens.next() {
        let end = at
            .and_then(Value::as_array)
            .map(|list| list.len() + usize::from(inserts && tokens.peek().is_none()));
        let back = token.strip_prefix('-').and_then(|back| back.parse().ok()).filter(|back| *back > 0);
        let step = match end.zip(back).and_then(|(end, back)| end.checked_sub(back)) {
            Some(index) => format!("/{index}"),
            None => format!("/{token}"),
        };
        at = at.and_then(|value| value.pointer(&step));
        resolved += &step;
    }
    resolved
}

/// Checks the depth of the operation's value at its destination, because operations can nest values in each
/// other. A value that the patch does not contain is charged to `allowance`, which bounds the work too.
fn check_destination(
    patched: &Value,
    operation: &json_patch::PatchOperation,
    allowance: &mut usize,
) -> Result<()> {
    use json_patch::PatchOperation::{Copy, Move, Remove, Test};
    let path = operation.path();
    let above = path.tokens().count();
    match operation {
        Remove(_) | Test(_) => return Ok(()),
        Move(moved) if moved.from.tokens().count() >= above => return Ok(()),
        _ => {}
    }
    // A value appended to a list (`-`) is now its last item.
    let end = path.parent().filter(|_| path.as_str().ends_with("/-")).and_then(|list| {
        patched.pointer(list.as_str()).and_then(Value::as_array).and_then(|items| items.last())
    });
    let value = end.or_else(|| patched.pointer(path.as_str())).unwrap_or(&Value::Null);
    if matches!(operation, Copy(_) | Move(_)) {
        charge(value, allowance)?;
    }
    if MAX_DEPTH.checked_sub(above).is_some_and(|left| nests_within(value, left)) {
        return Ok(());
    }
    Err(Status::bad_request(format!("the patched object nests deeper than {MAX_DEPTH} levels")))
}

fn charge(value: &Value, left: &mut usize) -> Result<()> {
    if fits_size(value, left) { Ok(()) } else { Err(Status::too_large(format!("limit is {MAX_BYTES}"))) }
}

/// Subtracts the approximate JSON size of `value` from `left`; false if it does not fit.
fn fits_size(value: &Value, left: &mut usize) -> bool {
    let own = match value {
        Value::String(s) => s.len() + 2,
        _ => 1,
    };
    if *left < own {
        return false;
    }
    *left -= own;
    match value {
        Value::Array(items) => items.iter().all(|v| fits_size(v, left)),
        Value::Object(map) => map.iter().all(|(k, v)| {
            *left = left.saturating_sub(k.len());
            fits_size(v, left)
        }),
        _ => true,
    }
}

fn unprocessable(error: &json_patch::PatchError, index: usize) -> Status {
    let why = "the server rejected our request due to an error in our request";
    let text = format!("{why}: operation {index} on path {}: {}", error.path, error.kind);
    Status::new(Reason::Invalid, text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_patch_edge_cases_match_kubernetes() {
        let check = |operation: Value, expect: Option<Value>| {
            let patched = super::json(json!({"l": [1, {"-1": 2}]}), &json!([operation]));
            assert_eq!(patched.ok(), expect, "{operation}");
        };
        let with = |a: Value| Some(json!({"l": [1, {"-1": 2}], "a": a}));
        check(json!({"op": "remove", "path": "/l/-2"}), Some(json!({"l": [{"-1": 2}]})));
        check(json!({"op": "remove", "path": "/l/-1/-1"}), Some(json!({"l": [1, {}]})));
        check(json!({"op": "remove", "path": "/l/-3"}), None);
        check(json!({"op": "add", "path": "/l/-1", "value": 3}), Some(json!({"l": [1, {"-1": 2}, 3]})));
        check(json!({"op": "add", "path": "/a"}), with(Value::Null));
        check(json!({"op": "replace", "path": "/a", "value": 3}), with(json!(3)));
        check(json!({"op": "replace", "path": "/l/2", "value": 3}), None);
        check(json!({"op": "copy", "from": "/b", "path": "/a"}), with(Value::Null));
        check(json!({"op": "test", "path": "/a", "value": null}), Some(json!({"l": [1, {"-1": 2}]})));
        check(json!({"op": "test", "path": "/a/b", "value": null}), None);
        check(json!({"op": "test", "path": "/a", "value": 0}), None);
    }

    #[test]
    fn patching() {
        fn check(original: Value, patch: Value, expect: std::result::Result<Value, u16>) {
            assert_eq!(super::json(original, &patch).map_err(|s| s.code()), expect, "{patch}");
        }
        check(
            json!({"spec": {"replicas": 1, "l": [1]}}),
            json!([{"op": "test", "path": "/spec/replicas", "value": 1},
                {"op": "replace", "path": "/spec/replicas", "value": 3}, {"op": "add", "path": "/spec/l/-", "value": 2}]),
            Ok(json!({"spec": {"replicas": 3, "l": [1, 2]}})),
        );
        check(json!({"a": 1}), json!([{"op": "test", "path": "/a", "value": 2}]), Err(422));
        check(json!({"a": 1}), json!([{"op": "remove", "path": "/b"}]), Err(422));
        check(json!({"a": 1}), json!([{"op": "jump", "path": "/b"}]), Err(422));
        check(json!({"a": 1}), json!({"op": "remove"}), Err(400));
        let many: Vec<_> = (0..10_001).map(|_| json!({"op": "add", "path": "/a", "value": 1})).collect();
        check(json!({}), json!(many), Err(413));
        let bomb: Vec<_> = (0..40).map(|_| json!({"op": "copy", "from": "/a", "path": "/a/-"})).collect();
        check(json!({"a": ["x".repeat(1_000_000)]}), json!(bomb), Err(413));
        let repeated = |n| (0..n).map(|_| json!({"op": "copy", "from": "/a", "path": "/b"})).collect();
        assert!(super::json(json!({"a": "x".repeat(1_000_000)}), &repeated(3)).is_ok());
        check(json!({"a": "x".repeat(1_000_000)}), repeated(4), Err(413));
        let into_itself = |n| (0..n).map(|_| json!({"op": "copy", "from": "/a", "path": "/a/b"})).collect();
        assert!(super::json(json!({"a": {}}), &into_itself(100)).is_ok());
        check(json!({"a": {}}), into_itself(200), Err(400));
        let added = |path: &str, levels: usize| {
            let deep = (1..levels).fold(json!({}), |inner, _| json!({ "b": inner }));
            let patched =
                super::json(json!({"a": [[]]}), &json!([{"op": "add", "path": path, "value": deep}]));
            patched.map(|v| v.to_string().parse::<Value>().is_ok()).map_err(|s| s.code())
        };
        for (path, above) in [("/c", 1), ("/a/-", 2), ("/a/0/-", 3)] {
            assert_eq!(added(path, MAX_DEPTH - above), Ok(true), "{path}");
            assert_eq!(added(path, MAX_DEPTH - above + 1), Err(400), "{path}");
        }
    }
}
