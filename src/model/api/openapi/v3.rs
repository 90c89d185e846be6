//! OpenAPI v3: an index, and a document for each group and version. kubectl explain, apply and validation
//! read these.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde_json::{Map, Value, json};

use super::{
    definitions::{Definitions, Flavor},
    encoded::{Entries, Sections},
    paths::{self, Body, Operation, Parameter, ResponseType},
    v2::patches,
};
use crate::catalog::{Catalog, Resource};

/// The index at `/openapi/v3`: a relative URL per group and version, with a hash that changes with the
/// document.
pub fn index(catalog: &Catalog) -> Value {
    let mut resources: HashMap<(&str, &str), Vec<&Resource>> = HashMap::new();
    for r in catalog.iter() {
        resources.entry((r.group.as_str(), r.version.as_str())).or_default().push(r);
    }
    let mut all = Map::new();
    for (group, version) in catalog.group_versions() {
        let path = paths::root(group, version);
        let hash = fingerprint(&resources[&(group, version)]);
        let url = format!("/openapi/v3{path}?hash={hash:016X}");
        all.insert(path[1..].to_owned(), json!({"serverRelativeURL": url}));
    }
    json!({"paths": all})
}

/// A hash that is equal on all API servers with the same release and catalog.
fn fingerprint(resources: &[&Resource]) -> u64 {
    let mut hasher = DefaultHasher::new();
    env!("CARGO_PKG_VERSION").hash(&mut hasher);
    for r in resources {
        (&r.plural, &r.kind, &r.list_kind, r.namespaced).hash(&mut hasher);
        r.subresources.iter().for_each(|s| s.name.hash(&mut hasher));
        r.schema.as_ref().and_then(|s| s.source()).hash(&mut hasher);
        r.selectable.hash(&mut hasher);
    }
    hasher.finish()
}

/// The document at `/openapi/v3/apis/GROUP/VERSION`; `None` if the catalog has no resource in that group and
/// version.
pub fn as_json(catalog: &Catalog, group: &str, version: &str) -> Option<Vec<u8>> {
    let mut definitions = Definitions::new(Flavor::V3, Entries::json());
    let mut all = Entries::json();
    for resource in catalog.of_group(group).filter(|r| r.version == version && r.is_served()) {
        for item in paths::of(resource) {
            let value =
                item.to_json(|operation| write(resource, operation, &mut definitions), variable, query);
            all.insert(item.path, &value);
        }
    }
    (!all.is_empty()).then(|| Sections { paths: all, definitions: definitions.all }.json(&frame()))
}

/// The document without its paths and schemas.
fn frame() -> Value {
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": "v1.37.0"},
        "paths": null,
        "components": {
            "schemas": null,
            "securitySchemes": {
                "BearerToken": {"type": "apiKey", "description": "Bearer Token authentication", "name": "authorization", "in": "header"},
            },
        },
    })
}

fn variable(name: &str) -> Value {
    json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "uniqueItems": true}})
}

fn query((name, kind, description): &Parameter) -> Value {
    json!({"name": name, "in": "query", "description": description, "schema": {"type": kind, "uniqueItems": true}})
}

fn content(types: &[&str], schema: &Value) -> Value {
    types.iter().map(|t| ((*t).to_owned(), json!({"schema": schema}))).collect::<Map<_, _>>().into()
}

fn write(resource: &Resource, operation: &Operation, definitions: &mut Definitions) -> Value {
    let custom = resource.custom.then_some(resource);
    let gvk = &operation.gvk;
    let mut out = json!({
        "tags": [paths::tag(resource)],
        "description": operation.description,
        "operationId": operation.id,
        "x-kubernetes-action": operation.action,
        "x-kubernetes-group-version-kind": {"group": gvk.group, "version": gvk.version, "kind": gvk.kind},
    });
    if !operation.parameters.is_empty() {
        out["parameters"] = operation.parameters.iter().map(query).collect();
    }
    let body = match &operation.body {
        Body::None => None,
        Body::Object(gvk) => {
            definitions.kind(gvk, custom).map(|s| json!({"content": content(&["*/*"], &s), "required": true}))
        }
        Body::DeleteOptions => {
            Some(json!({"content": content(&["*/*"], &definitions.meta("DeleteOptions"))}))
        }
        Body::Patch => {
            Some(json!({"content": content(patches(resource), &definitions.meta("Patch")), "required": true}))
        }
    };
    if let Some(body) = body {
        out["requestBody"] = body;
    }
    let answer = match &operation.answer {
        ResponseType::Object(gvk) => definitions.kind(gvk, custom).map(|s| content(types(operation), &s)),
        ResponseType::Status => Some(content(types(operation), &definitions.meta("Status"))),
        ResponseType::Text => Some(content(&["*/*"], &json!({"type": "string"}))),
    };
    let mut responses = Map::new();
    for (code, description) in operation.codes {
        let mut response = json!({"description": description});
        if let Some(answer) = &answer {
            response["content"] = answer.clone();
        }
        responses.insert((*code).into(), response);
    }
    responses.insert("401".into(), json!({"description": "Unauthorized"}));
    out["responses"] = responses.into();
    out
}

fn types(operation: &Operation) -> &'static [&'static str] {
    match operation.action {
        "list" => &["application/json", "application/yaml", "application/json;stream=watch"],
        _ => &["application/json", "application/yaml"],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn document(catalog: &Catalog, group: &str, version: &str) -> Option<Value> {
        let bytes = as_json(catalog, group, version)?;
        let tree: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(String::from_utf8(bytes).unwrap(), tree.to_string());
        Some(tree)
    }

    #[test]
    fn documents_have_the_fields_that_kubectl_reads() {
        let catalog = Catalog::builtin();
        let index = index(&catalog);
        let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap();
        assert!(url.starts_with("/openapi/v3/apis/apps/v1?hash="), "{url}");
        assert!(index["paths"]["api/v1"].is_object());
        let document = document(&catalog, "apps", "v1").unwrap();
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert!(patch["requestBody"]["content"]["application/strategic-merge-patch+json"].is_object());
        let names: Vec<_> = patch["parameters"].as_array().unwrap().iter().map(|p| &p["name"]).collect();
        assert!(names.contains(&&json!("fieldValidation")), "{names:?}");
        let gvk = json!({"group": "apps", "version": "v1", "kind": "Deployment"});
        assert_eq!(patch["x-kubernetes-group-version-kind"], gvk);
        let schemas = document["components"]["schemas"].as_object().unwrap();
        assert_eq!(schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"], json!([gvk]));
        let containers = &schemas["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));
        assert!(as_json(&catalog, "apps", "v9").is_none());
    }

    #[test]
    fn a_hash_changes_only_with_its_group_and_version() {
        let all = index(&Catalog::builtin());
        let fewer = index(&Catalog::builtin().only(|r| r.plural != "daemonsets"));
        let mut paths = all["paths"].as_object().unwrap().clone();
        paths.retain(|path, entry| fewer["paths"][path] != *entry);
        assert_eq!(paths.keys().collect::<Vec<_>>(), ["apis/apps/v1"]);
    }

    #[test]
    fn common_parameters_are_declared_on_the_path() {
        let document = document(&Catalog::builtin(), "", "v1").unwrap();
        let names = |path: &str, part: &str| {
            let path = document["paths"][path].as_object().unwrap();
            let own =
                path[part].get("parameters").unwrap_or(&path[part]).as_array().cloned().unwrap_or_default();
            own.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        // As in Kubernetes' own document.
        let (all, one) = ("/api/v1/configmaps", "/api/v1/namespaces/{namespace}/configmaps");
        assert_eq!((names(all, "get").len(), names(all, "parameters").len()), (0, 11));
        assert_eq!(names(one, "parameters"), ["namespace", "pretty"]);
        assert_eq!(names(one, "post"), ["dryRun", "fieldManager", "fieldValidation"]);
    }

    #[test]
    fn every_reference_resolves() {
        fn references(value: &Value, found: &mut BTreeSet<String>) {
            match value {
                Value::Array(items) => items.iter().for_each(|v| references(v, found)),
                Value::Object(map) => {
                    found.extend(map.get("$ref").and_then(Value::as_str).map(str::to_owned));
                    map.values().for_each(|v| references(v, found));
                }
                _ => {}
            }
        }
        let catalog = Catalog::builtin();
        for (group, version) in catalog.group_versions() {
            let document = document(&catalog, group, version).unwrap();
            let mut found = BTreeSet::new();
            references(&document, &mut found);
            let schemas = document["components"]["schemas"].as_object().unwrap();
            for name in found {
                assert!(
                    schemas.contains_key(name.trim_start_matches("#/components/schemas/")),
                    "{group} {name}"
                );
            }
        }
    }

    #[test]
    fn a_custom_resource_is_described() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "cron": {"type": "string", "description": "When."}, "port": {"x-kubernetes-int-or-string": true}}}}});
        let schema = crate::schema::Schema::from_open_api(&schema, &meta::field::Path::root()).unwrap();
        let pods = Catalog::builtin().find("", "v1", "pods").unwrap().clone();
        let custom = Resource {
            group: "stable.example.com".into(),
            kind: "CronTab".into(),
            plural: "crontabs".into(),
            list_kind: "CronTabList".into(),
            custom: true,
            schema: Some(schema.into()),
            subresources: Vec::new(),
            ..Resource::clone(&pods)
        };
        let catalog = Catalog::builtin().replacing(&[], &[std::sync::Arc::new(custom)]);
        let three = document(&catalog, "stable.example.com", "v1").unwrap();
        let name = "com.example.stable.v1.CronTab";
        let described = &three["components"]["schemas"][name];
        assert_eq!(described["properties"]["spec"]["properties"]["cron"]["description"], "When.");
        assert_eq!(described["x-kubernetes-group-version-kind"][0]["kind"], "CronTab");
        let patch =
            &three["paths"]["/apis/stable.example.com/v1/namespaces/{namespace}/crontabs/{name}"]["patch"];
        let types: Vec<_> = patch["requestBody"]["content"].as_object().unwrap().keys().collect();
        assert_eq!(types, ["application/json-patch+json", "application/merge-patch+json"]);
        assert_eq!(patch["operationId"], "patchStableExampleComV1NamespacedCronTab");
        let two: Value = serde_json::from_slice(&crate::openapi::v2_json(&catalog, &[])).unwrap();
        let port = &two["definitions"][name]["properties"]["spec"]["properties"]["port"];
        assert_eq!(*port, json!({"x-kubernetes-int-or-string": true}));
        let without = index(&Catalog::builtin());
        assert!(without["paths"]["apis/stable.example.com/v1"].is_null());
    }
}
