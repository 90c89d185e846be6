//! Builds the catalog resources of a CustomResourceDefinition, one per version.

use super::names::Names;
use api::{
    Object,
    catalog::{
        Column, GroupVersionKind, Resource, Scaling, SharedByVersions, Subresource, Verbs, version_priority,
    },
    schema::Schema,
};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{cmp::Reverse, sync::Arc};

/// A CRD's resources under its accepted names: the served versions and the storage version, in priority
/// order. The schemas are taken from `compiled`, if given: an earlier state with the same [`schemas_digest`].
pub(super) fn resources(
    definition: &Object,
    names: &Names,
    compiled: Option<&SharedByVersions>,
) -> Vec<Arc<Resource>> {
    let versions = definition.list_at("spec.versions");
    let schemas = match compiled {
        Some(compiled) => compiled.schemas.clone(),
        None => versions.iter().filter_map(|version| schema(definition, version)).collect(),
    };
    let shared = Arc::new(SharedByVersions {
        schemas,
        selectable: versions.iter().flat_map(selectable).collect(),
        webhook: webhook(definition),
    });
    let is = |version: &Value, what: &str| version[what] == true;
    let storage = versions.iter().find(|version| is(version, "storage")).map(name).unwrap_or_default();
    let mut made: Vec<&Value> = versions.iter().filter(|v| is(v, "served") || is(v, "storage")).collect();
    made.sort_by_key(|version| Reverse(version_priority(name(version))));
    let made = made.into_iter().map(|version| resource(definition, names, version, storage, &shared));
    made.map(Arc::new).collect()
}

/// A digest of the names and schemas of a CRD's versions.
pub(super) fn schemas_digest(definition: &Object) -> [u8; 32] {
    let versions = definition.list_at("spec.versions").iter();
    let texts: Vec<_> =
        versions.map(|version| format!("{}:{}", version["name"], version["schema"])).collect();
    Sha256::digest(texts.join(",")).into()
}

fn resource(
    definition: &Object,
    names: &Names,
    version: &Value,
    storage: &str,
    shared: &Arc<SharedByVersions>,
) -> Resource {
    let group = definition.str_at("spec.group");
    let verbs = match (version["served"] == true, definition.deletion_timestamp()) {
        (false, _) => Verbs::NONE,
        (true, None) => Verbs::ALL,
        // The CRD is terminating and its objects are being deleted, so no new ones may be created.
        (true, Some(_)) => Verbs::ALL.without(Verbs::CREATE),
    };
    let schema = shared.schemas.iter().find(|(of, _)| of == name(version));
    Resource {
        group: group.into(),
        version: name(version).into(),
        kind: names.kind.clone(),
        plural: names.plural.clone(),
        singular: names.singular.clone(),
        // Default to `<Kind>List` if no list kind was accepted.
        list_kind: Some(names.list_kind.clone())
            .filter(|n| !n.is_empty())
            .unwrap_or_else(|| format!("{}List", names.kind)),
        short_names: names.short_names.clone(),
        categories: names.categories.clone(),
        namespaced: definition.str_at("spec.scope") == "Namespaced",
        verbs,
        subresources: subresources(group, name(version), &names.kind, version),
        columns: columns(version),
        prefix: format!("{group}/{}", names.plural),
        storage: GroupVersionKind::new(group, storage, &names.kind),
        default_on: true,
        schema: schema.map(|(_, schema)| schema.clone()),
        custom: true,
        selectable: selectable(version),
        scaling: scaling(version),
        shared: Some(shared.clone()),
        deprecation: deprecation(definition, version),
    }
}

fn name(version: &Value) -> &str {
    version["name"].as_str().unwrap_or_default()
}

fn selectable(version: &Value) -> Vec<String> {
    let fields = version["selectableFields"].as_array().into_iter().flatten();
    let paths = fields.filter_map(|f| f["jsonPath"].as_str());
    paths.map(|path| path.trim_start_matches('.').to_string()).collect()
}

fn schema(definition: &Object, version: &Value) -> Option<(String, Arc<Schema>)> {
    let schema = Schema::stored(version.pointer("/schema/openAPIV3Schema")?);
    if let Some(first) = schema.ignored().first() {
        tracing::warn!(
            definition = definition.name(),
            version = name(version),
            mistakes = schema.ignored().len(),
            first = ?first.to_string(),
            "a stored CRD schema has errors; its invalid parts are not enforced until the CRD is fixed"
        );
    }
    Some((name(version).to_owned(), Arc::new(schema)))
}

fn webhook(definition: &Object) -> Option<Value> {
    let webhook = definition.get("spec.conversion.webhook").cloned();
    webhook.filter(|_| definition.str_at("spec.conversion.strategy") == "Webhook")
}

fn scaling(version: &Value) -> Option<Scaling> {
    let scale = version.pointer("/subresources/scale").filter(|scale| scale.is_object())?;
    let path = |field: &str| scale[field].as_str().unwrap_or_default().trim_start_matches('.').to_owned();
    Some(Scaling {
        replicas: path("specReplicasPath"),
        status: path("statusReplicasPath"),
        selector: path("labelSelectorPath"),
    })
}

fn subresources(group: &str, version: &str, kind: &str, definition: &Value) -> Vec<Subresource> {
    let kinds = [
        ("status", GroupVersionKind::new(group, version, kind)),
        ("scale", GroupVersionKind::new("autoscaling", "v1", "Scale")),
    ];
    let on = kinds.into_iter().filter(|(name, _)| !definition["subresources"][*name].is_null());
    on.map(|(name, gvk)| Subresource { name: name.into(), verbs: Verbs::SUB, connect: Vec::new(), gvk })
        .collect()
}

fn columns(version: &Value) -> Vec<Column> {
    let own = version["additionalPrinterColumns"].as_array().filter(|own| !own.is_empty());
    // Like Kubernetes, omit a column with an invalid path and all columns after it.
    let own = own.map(|own| own.iter().map_while(|column| Column::from_printer(column).ok()).collect());
    let mut columns = vec![Column::name_column()];
    columns.extend(own.unwrap_or_else(|| vec![Column::age_column()]));
    columns
}

/// The warning for a deprecated version: the CRD's `deprecationWarning`, or a default that names a newer
/// version.
fn deprecation(definition: &Object, version: &Value) -> Option<String> {
    if version["deprecated"] != true {
        return None;
    }
    if let Some(text) = version["deprecationWarning"].as_str().filter(|text| !text.is_empty()) {
        return Some(text.to_owned());
    }
    let (group, kind) = (definition.str_at("spec.group"), definition.str_at("spec.names.kind"));
    let better = definition.list_at("spec.versions").iter().filter(|other| {
        other["served"] == true
            && other["deprecated"] != true
            && version_priority(name(other)) > version_priority(name(version))
    });
    let instead = better.map(name).max_by_key(|name| version_priority(name));
    let instead = instead.map(|better| format!("; use {group}/{better} {kind}")).unwrap_or_default();
    Some(format!("{group}/{} {kind} is deprecated{instead}", name(version)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::keys;
    use serde_json::json;

    #[test]
    fn a_definition_makes_resources() {
        let definition = Object::try_from(json!({
            "metadata": {"name": "widgets.example.com", "uid": "u"},
            "spec": {
                "group": "example.com", "scope": "Namespaced",
                "names": {"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"},
                "versions": [
                    {"name": "v1beta1", "served": true, "storage": false, "deprecated": true,
                        "selectableFields": [{"jsonPath": ".spec.a"}]},
                    {"name": "v1", "served": false, "storage": true, "subresources": {"status": {}}},
                    {"name": "v1beta2", "served": true, "storage": false},
                    {"name": "v2", "served": false, "storage": false},
                ],
            },
        }))
        .unwrap();
        let made = resources(&definition, &Names::read(&definition, "spec.names"), None);
        let versions: Vec<_> = made.iter().map(|r| (r.version.as_str(), r.is_served())).collect();
        assert_eq!(versions, [("v1", false), ("v1beta2", true), ("v1beta1", true)]);
        assert_eq!(keys::suffix(&made[0], "a", "b"), "a/b");
        assert!(made[0].subresource("status").is_some() && made[1].subresource("status").is_none());
        let text = "example.com/v1beta1 Widget is deprecated; use example.com/v1beta2 Widget";
        assert_eq!(made[2].deprecation.as_deref(), Some(text));
        assert_eq!((made[1].selectable.len(), made[2].selectable.len()), (0, 1));
        let widget = Object::try_from(json!({"metadata": {"name": "w"}, "spec": {"a": "x"}})).unwrap();
        assert!(api::selectable_fields::selectable(&made[0], &widget).contains(&("spec.a", "x".into())));
    }

    #[test]
    fn versions_in_order() {
        let mut names =
            ["foo10", "v1alpha1", "v11beta2", "v2", "v10", "v1", "v3beta1", "foo1", "v12alpha1", "v10beta3"];
        names.sort_by_key(|name| Reverse(version_priority(name)));
        let expect =
            ["v10", "v2", "v1", "v11beta2", "v10beta3", "v3beta1", "v12alpha1", "v1alpha1", "foo1", "foo10"];
        assert_eq!(names, expect);
    }
}
