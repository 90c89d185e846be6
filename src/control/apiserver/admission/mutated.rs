//! Decodes the object that a webhook or policy has mutated, and protects the fields that it may not change.

use super::{
    request::{convert, has_resource_kind, schema},
    review::{Operation, Review},
};
use api::{Object, Resource};
use serde_json::Value;

const SYSTEM_METADATA: [&str; 5] =
    ["uid", "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp"];

/// Decodes and defaults a mutated object, and converts it from the version `sent` to the storage version.
///
/// # Errors
/// When the object is no longer valid for its kind, or its identity has changed.
pub(super) async fn decode(
    review: &Review<'_>,
    sent: &Resource,
    before: &Object,
    mut after: Value,
) -> Result<Object, String> {
    let text = |status: api::Status| status.message().to_owned();
    let schema = schema(review, sent, before);
    if let Some(schema) = &schema {
        schema.decode(&after).map_err(text)?;
        schema.prune(&mut after);
    }
    let mut new = Object::try_from(after).map_err(text)?;
    keep_identity(&mut new, before, review.operation)?;
    SYSTEM_METADATA.iter().for_each(|field| restore(&mut new, before, field));
    if let Some(why) = managed_fields_error(&new).filter(|_| managed_fields_error(before).is_none()) {
        restore(&mut new, before, "managedFields");
        review.warn(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an \
             outdated mutating admission controller; please fix your requests: {why}"
        ));
    }
    let mut new = convert(review, new, sent, review.scope.resource).await.map_err(text)?;
    if has_resource_kind(review) {
        review.scope.default(&mut new);
    } else if let Some(schema) = schema {
        schema.canonicalize(&mut new);
    }
    Ok(new)
}

/// Restores an apiVersion, kind or namespace that was removed, and rejects another one. Only a new object can be
/// renamed.
fn keep_identity(new: &mut Object, before: &Object, operation: Operation) -> Result<(), String> {
    let name = (operation != Operation::Create).then_some("metadata.name");
    for path in ["apiVersion", "kind", "metadata.namespace"].into_iter().chain(name) {
        match (new.str_at(path), before.str_at(path)) {
            (now, was) if now == was => {}
            ("", was) => new.set(path, was),
            _ => return Err(format!("{path} must not change")),
        }
    }
    Ok(())
}

fn restore(new: &mut Object, before: &Object, field: &str) {
    let path = format!("metadata.{field}");
    match before.get(&path) {
        Some(value) => new.set_meta(field, value.clone()),
        None => drop(new.remove(&path)),
    }
}

fn managed_fields_error(object: &Object) -> Option<String> {
    object.list_at("metadata.managedFields").iter().enumerate().find_map(|(i, entry)| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default();
        match (text("operation"), text("apiVersion"), text("fieldsType")) {
            ("Apply" | "Update", "", _) => Some("apiVersion must not be empty".into()),
            ("Apply" | "Update", _, "FieldsV1") => None,
            ("Apply" | "Update", _, "") => Some(format!("missing fieldsType in managed fields entry {i}")),
            ("Apply" | "Update", _, other) => {
                Some(format!("invalid fieldsType {other:?} in managed fields entry {i}"))
            }
            _ => Some("operation must be `Apply` or `Update`".into()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn identities() {
        let before = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "n"}});
        let before = Object::try_from(before).unwrap();
        let check = |operation: Operation, path: &str, value: &str, expect: Result<&str, ()>| {
            let mut new = before.clone();
            new.set(path, value);
            let found = keep_identity(&mut new, &before, operation).map(|()| new.str_at(path));
            assert_eq!(found.map_err(drop), expect, "{operation:?} {path} {value}");
        };
        check(Operation::Create, "metadata.name", "b", Ok("b"));
        check(Operation::Create, "metadata.name", "", Ok(""));
        check(Operation::Update, "metadata.name", "b", Err(()));
        check(Operation::Create, "metadata.namespace", "", Ok("n"));
        check(Operation::Create, "metadata.namespace", "other", Err(()));
        check(Operation::Update, "kind", "", Ok("Pod"));
        check(Operation::Update, "apiVersion", "v2", Err(()));
    }

    #[test]
    fn damaged_managed_fields() {
        let check = |field: &str, value: &str, expect: Option<&str>| {
            let mut entry = json!({"operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1"});
            entry[field] = value.into();
            let object = Object::try_from(json!({"metadata": {"managedFields": [entry]}})).unwrap();
            assert_eq!(managed_fields_error(&object).as_deref(), expect);
        };
        check("operation", "Apply", None);
        check("operation", "Z", Some("operation must be `Apply` or `Update`"));
        check("apiVersion", "", Some("apiVersion must not be empty"));
        check("fieldsType", "", Some("missing fieldsType in managed fields entry 0"));
        check("fieldsType", "Z", Some("invalid fieldsType \"Z\" in managed fields entry 0"));
    }
}
