//! Conversion between the versions of a custom resource.
//!
//! With the conversion strategy `None`, conversion changes `apiVersion` and prunes by the target schema. With
//! `Webhook`, this module leaves the version unchanged, and the API server calls the webhook.

use meta::Object;
use serde_json::Value;

use super::{
    resource::{Resource, SharedByVersions},
    verbs::Verbs,
};
use crate::schema::Schema;

impl SharedByVersions {
    fn schema(&self, version: &str) -> Option<&Schema> {
        self.schemas.iter().find(|(name, _)| name == version).map(|(_, schema)| &**schema)
    }
}

impl Resource {
    /// Whether the version is served. A storage version may not be.
    pub fn is_served(&self) -> bool {
        self.verbs != Verbs::NONE
    }

    /// The webhook that converts objects between versions, as in the definition.
    pub fn webhook(&self) -> Option<&Value> {
        self.shared.as_ref()?.webhook.as_ref()
    }

    /// Looks up `api_version` among the versions of this resource's CRD, and returns that version's name and
    /// schema.
    pub fn sibling(&self, api_version: &str) -> Option<(&str, &Schema)> {
        let version = api_version.strip_prefix(&self.group)?.strip_prefix('/')?;
        let schemas = &self.shared.as_ref()?.schemas;
        schemas.iter().find(|(name, _)| name == version).map(|(name, schema)| (name.as_str(), &**schema))
    }

    /// Removes the fields that the schema of `version` does not declare.
    pub fn prune(&self, object: &mut Object, version: &str) {
        let Some(schema) = self.shared.as_ref().and_then(|shared| shared.schema(version)) else { return };
        let mut value = std::mem::take(object).into_value();
        schema.prune(&mut value);
        *object = Object::try_from(value).unwrap_or_default();
    }

    /// Prunes and defaults a custom resource by its own version's current schema, then converts it to
    /// `version` unless the CRD uses a webhook. Returns whether the object changed.
    ///
    /// Objects of built-in kinds are only normalized, because they may be stored
    /// in a different form.
    pub fn convert(&self, object: &mut Object, version: &str) -> bool {
        let Some(shared) = &self.shared else {
            return self.schema.as_ref().is_some_and(|schema| schema.canonicalize(object));
        };
        let own = object.api_version().rsplit('/').next().unwrap_or_default().to_owned();
        let mut value = std::mem::take(object).into_value();
        let mut changed = shared.schema(&own).is_some_and(|schema| schema.refresh(&mut value));
        if own != version && shared.webhook.is_none() {
            value["apiVersion"] = format!("{}/{version}", self.group).into();
            shared.schema(version).into_iter().for_each(|schema| drop(schema.prune(&mut value)));
            changed = true;
        }
        *object = Object::try_from(value).unwrap_or_default();
        changed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::Catalog;

    fn schema(properties: Value) -> Arc<Schema> {
        Arc::new(Schema::stored(&json!({"type": "object", "properties": {
            "spec": {"type": "object", "properties": properties}}})))
    }

    #[test]
    fn an_object_changes_its_version() {
        let text = json!({"type": "string"});
        let shared = SharedByVersions {
            schemas: vec![
                ("v1".into(), schema(json!({"a": text, "b": text, "d": {"type": "string", "default": "x"}}))),
                ("v2".into(), schema(json!({"a": text, "d": text, "e": {"type": "string", "default": "y"}}))),
            ],
            ..SharedByVersions::default()
        };
        let pods = Catalog::builtin().preferred("", "pods").unwrap().clone();
        let resource = Resource {
            group: "example.com".into(),
            custom: true,
            shared: Some(Arc::new(shared)),
            ..Resource::clone(&pods)
        };
        let check = |before: Value, version: &str, after: Value, changed: bool| {
            let object = |(version, spec): (&str, Value)| {
                Object::try_from(json!({"apiVersion": format!("example.com/{version}"), "spec": spec}))
            };
            let mut converted = object(("v1", before.clone())).unwrap();
            assert_eq!(resource.convert(&mut converted, version), changed, "{before} {version}");
            assert_eq!(converted, object((version, after)).unwrap(), "{before} {version}");
        };
        check(json!({"a": "1", "d": "2"}), "v1", json!({"a": "1", "d": "2"}), false);
        check(json!({"a": "1", "old": "2"}), "v1", json!({"a": "1", "d": "x"}), true);
        // The defaults of the stored version apply.
        check(json!({"a": "1", "b": "2"}), "v2", json!({"a": "1", "d": "x"}), true);
        // With a conversion webhook, the version is left unchanged.
        let webhook = Some(json!({"conversionReviewVersions": ["v1"]}));
        let shared =
            SharedByVersions { webhook, ..SharedByVersions::clone(resource.shared.as_ref().unwrap()) };
        let converted = Resource { shared: Some(Arc::new(shared)), ..resource.clone() };
        let mut kept = Object::new("example.com/v1", "Thing");
        assert!(!converted.convert(&mut kept, "v2") && kept.api_version() == "example.com/v1");
        let mut pod = Object::new("v1", "Pod");
        // A built-in kind is normalized and keeps its version.
        assert!(pods.convert(&mut pod, "v2") && pod.api_version() == "v1" && pod.get("spec").is_some());
        assert!(!pods.convert(&mut pod, "v2"));
    }
}
