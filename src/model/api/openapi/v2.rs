//! OpenAPI v2 (Swagger), as kubectl before 1.27 and many tools read it.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::{
    aggregated::Part,
    definitions::{Definitions, Flavor},
    encoded::{Entries, Sections},
    paths::{self, Body, Operation, Parameter, ResponseType},
    protobuf,
};
use crate::catalog::{Catalog, Resource};

const PRODUCES: &[&str] = &["application/json", "application/yaml"];
const STREAMS: &[&str] = &["application/json", "application/yaml", "application/json;stream=watch"];

/// The patch media types. Custom resources do not support strategic merge.
pub(super) const PATCHES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// The types of patches that a resource takes.
pub(super) fn patches(resource: &Resource) -> &'static [&'static str] {
    if resource.custom { &PATCHES[..2] } else { PATCHES }
}

/// The document at `/openapi/v2` as JSON, with the parts of extension API servers.
pub fn as_json(catalog: &Catalog, parts: &[Arc<Part>]) -> Vec<u8> {
    sections(catalog, parts, Entries::json(), Entries::json()).json(&frame())
}

/// The same document as protobuf.
pub fn as_protobuf(catalog: &Catalog, parts: &[Arc<Part>]) -> Vec<u8> {
    protobuf::encode(&frame(), &sections(catalog, parts, protobuf::paths(), protobuf::definitions()))
}

fn sections(catalog: &Catalog, parts: &[Arc<Part>], mut all: Entries, definitions: Entries) -> Sections {
    let mut definitions = Definitions::new(Flavor::V2, definitions);
    for resource in catalog.iter().filter(|r| r.is_served()) {
        for item in paths::of(resource) {
            let value =
                item.to_json(|operation| write(resource, operation, &mut definitions), variable, query);
            all.insert(item.path, &value);
        }
    }
    let mut sections = Sections { paths: all, definitions: definitions.all };
    for part in parts {
        part.add_to(&mut sections);
    }
    sections
}

/// The document without its paths and definitions.
fn frame() -> Value {
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "v1.37.0"},
        "paths": null,
        "definitions": null,
        "security": [{"BearerToken": []}],
        "securityDefinitions": {
            "BearerToken": {"description": "Bearer Token authentication", "type": "apiKey", "name": "authorization", "in": "header"},
        },
    })
}

fn variable(name: &str) -> Value {
    let description = match name {
        "namespace" => "object name and auth scope, such as for teams and projects",
        "name" => "name of the object",
        _ => "path to the resource",
    };
    json!({"name": name, "in": "path", "required": true, "type": "string", "uniqueItems": true, "description": description})
}

fn query((name, kind, description): &Parameter) -> Value {
    json!({"name": name, "in": "query", "type": kind, "uniqueItems": true, "description": description})
}

fn write(resource: &Resource, operation: &Operation, definitions: &mut Definitions) -> Value {
    let custom = resource.custom.then_some(resource);
    let mut parameters: Vec<_> = operation.parameters.iter().map(query).collect();
    let body = match &operation.body {
        Body::None => None,
        Body::Object(gvk) => definitions.kind(gvk, custom).map(|schema| (schema, true)),
        Body::DeleteOptions => Some((definitions.meta("DeleteOptions"), false)),
        Body::Patch => Some((definitions.meta("Patch"), true)),
    };
    if let Some((schema, required)) = body {
        parameters.insert(0, json!({"name": "body", "in": "body", "required": required, "schema": schema}));
    }
    let schema = match &operation.answer {
        ResponseType::Object(gvk) => definitions.kind(gvk, custom),
        ResponseType::Status => Some(definitions.meta("Status")),
        ResponseType::Text => Some(json!({"type": "string"})),
    };
    let mut responses = Map::new();
    for (code, description) in operation.codes {
        let mut response = json!({"description": description});
        if let Some(schema) = &schema {
            response["schema"] = schema.clone();
        }
        responses.insert((*code).into(), response);
    }
    responses.insert("401".into(), json!({"description": "Unauthorized"}));
    let (consumes, produces) = match (operation.action, &operation.body) {
        ("connect", _) => (&["*/*"][..], &["*/*"][..]),
        (_, Body::Patch) => (patches(resource), PRODUCES),
        ("list", _) => (&["*/*"][..], STREAMS),
        _ => (&["*/*"][..], PRODUCES),
    };
    let gvk = &operation.gvk;
    let mut out = json!({
        "operationId": operation.id,
        "description": operation.description,
        "tags": [paths::tag(resource)],
        "schemes": ["https"],
        "consumes": consumes,
        "produces": produces,
        "responses": responses,
        "x-kubernetes-action": operation.action,
        "x-kubernetes-group-version-kind": {"group": gvk.group, "version": gvk.version, "kind": gvk.kind},
    });
    if !parameters.is_empty() {
        out["parameters"] = parameters.into();
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_are_those_of_the_whole_tree() {
        let cup = json!({"get": {"responses": {"200": {"schema": {"$ref": "#/definitions/Cup"}}}}});
        let remote = json!({"paths": {"/apis/tea/v1/cups": cup}, "definitions": {"Cup": {"type": "object"}}});
        let parts = [Arc::new(Part::new(&remote, "tea", "v1").unwrap())];
        let catalog = Catalog::builtin().only(|r| r.group == "apps");
        let bytes = as_json(&catalog, &parts);
        let tree: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(tree["paths"]["/apis/tea/v1/cups"], cup);
        assert_eq!(tree["definitions"]["Cup"], remote["definitions"]["Cup"]);
        assert!(tree["definitions"]["io.k8s.api.apps.v1.Deployment"].is_object());
        assert_eq!(bytes, serde_json::to_vec(&tree).unwrap());
        assert_eq!(as_protobuf(&catalog, &parts), protobuf::of_tree(&tree));
    }
}
