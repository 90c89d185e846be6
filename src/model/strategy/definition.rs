//! The strategy for CustomResourceDefinitions: derived defaults, `status.storedVersions` and validation.

mod check;

use super::interface::Strategy;
use api::{
    Object,
    meta::{condition, field::FieldError},
    schema::is_known_format,
};
use serde_json::{Value, json};
use std::collections::HashSet;

pub(super) struct Definition;

impl Strategy for Definition {
    fn counts_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn default(&self, object: &mut Object) {
        let kind = object.str_at("spec.names.kind").to_owned();
        let names = [("singular", kind.to_lowercase()), ("listKind", format!("{kind}List"))];
        for (field, name) in names.into_iter().filter(|_| !kind.is_empty()) {
            let path = format!("spec.names.{field}");
            if object.str_at(&path).is_empty() {
                object.set(&path, name);
            }
        }
        if let Some(Value::Array(versions)) = object.get_mut("spec.versions") {
            for version in versions.iter_mut().filter_map(Value::as_object_mut) {
                for field in ["served", "storage"] {
                    version.entry(field).or_insert_with(|| false.into());
                }
            }
        }
        if object.map_at("spec").is_some() && object.map_at("spec.conversion").is_none() {
            object.set("spec.conversion.strategy", "None");
        }
        let webhook = "spec.conversion.webhook";
        let is_set = |value: &Value| !value.is_null() && *value != json!([]);
        if object.map_at(webhook).is_some_and(|webhook| !webhook.values().any(is_set)) {
            object.remove(webhook);
        }
        if let Some(Value::Object(service)) = object.get_mut("spec.conversion.webhook.clientConfig.service") {
            service.entry("port").or_insert_with(|| 443.into());
        }
        // The list always contains at least the storage version.
        if object.list_at("status.storedVersions").is_empty() {
            add_stored_version(object);
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        object.set(
            "status",
            json!({"conditions": [], "acceptedNames": {"plural": "", "kind": ""}, "storedVersions": []}),
        );
        add_stored_version(object);
    }

    fn prepare_update(&self, new: &mut Object, _old: &Object) {
        add_stored_version(new);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        check::definition(new, old)
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        let mut texts = Vec::new();
        for version in new.list_at("spec.versions") {
            collect_format_warnings(&version["schema"]["openAPIV3Schema"], &mut texts);
        }
        let mut seen = HashSet::new();
        texts.retain(|text| seen.insert(text.clone()));
        texts
    }

    /// Does not repeat warnings about unknown formats that the old CRD already had.
    fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
        let before: HashSet<String> = self.warnings(old).into_iter().collect();
        self.warnings(new).into_iter().filter(|text| !before.contains(text)).collect()
    }

    fn records_grace_period(&self) -> bool {
        false
    }

    fn mark_terminating(&self, new: &mut Object, old: &Object) {
        if old.deletion_timestamp().is_none() {
            let message =
                "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
            condition::set(new, usize::MAX, "Terminating", true, "InstanceDeletionPending", message);
        }
    }
}

/// Adds the storage version to `status.storedVersions`.
fn add_stored_version(object: &mut Object) {
    let storage = object.list_at("spec.versions").iter().find(|version| version["storage"] == true);
    let Some(name) = storage.map(|version| version["name"].clone()) else { return };
    let mut stored = object.list_at("status.storedVersions").to_vec();
    if !stored.contains(&name) {
        stored.push(name);
        object.set("status.storedVersions", stored);
    }
}

/// Collects warnings for unknown string formats, which are not validated.
fn collect_format_warnings(schema: &Value, texts: &mut Vec<String>) {
    match schema {
        Value::Array(items) => items.iter().for_each(|part| collect_format_warnings(part, texts)),
        Value::Object(map) => {
            let format = map.get("format").and_then(Value::as_str).unwrap_or_default();
            if schema["type"] == "string" && !format.is_empty() && !is_known_format(format) {
                texts.push(format!("unrecognized format {format:?}"));
            }
            for (word, part) in map {
                match word.as_str() {
                    "properties" => part
                        .as_object()
                        .into_iter()
                        .flatten()
                        .for_each(|(_, p)| collect_format_warnings(p, texts)),
                    "items" | "additionalProperties" | "not" | "allOf" | "anyOf" | "oneOf" => {
                        collect_format_warnings(part, texts)
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_derived_from_other_fields() {
        let service = json!({"clientConfig": {"service": {"name": "s", "namespace": "n"}}});
        let mut object = Object::try_from(json!({"spec": {"names": {"plural": "things", "kind": "Thing"},
            "conversion": {"strategy": "Webhook", "webhook": service},
            "versions": [{"name": "v1"}, {"name": "v2", "storage": true, "schema": {"openAPIV3Schema": {
                "type": "object", "x-kubernetes-validations": [{"rule": "true"}],
                "properties": {"a": {"type": "string", "format": "fancy"}, "b": {"type": "string", "format": "uri"}}}}}]}}))
        .unwrap();
        Definition.default(&mut object);
        Definition.prepare_create(&mut object);
        assert_eq!(object.str_at("spec.names.singular"), "thing");
        assert_eq!(object.str_at("spec.names.listKind"), "ThingList");
        assert_eq!(object.i64_at("spec.conversion.webhook.clientConfig.service.port"), Some(443));
        assert_eq!(object.list_at("status.storedVersions"), [json!("v2")]);
        let expect = ["unrecognized format \"fancy\""];
        assert_eq!(Definition.warnings(&object), expect);
        object.set("spec.versions", json!([{"name": "v2"}, {"name": "v3", "storage": true}]));
        let old = object.clone();
        Definition.prepare_update(&mut object, &old);
        assert_eq!(object.list_at("status.storedVersions"), [json!("v2"), json!("v3")]);
    }
}
