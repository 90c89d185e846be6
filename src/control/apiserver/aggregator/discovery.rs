//! Converts the discovery documents of extension API servers to the aggregated discovery format.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::apis::AggregatedApi;

/// A version of a group as an item of `APIGroupDiscovery.versions`.
pub(crate) fn version_discovery(aggregated: &AggregatedApi) -> Value {
    json!({
        "version": aggregated.version,
        "resources": resource_discovery(&aggregated.group, &aggregated.version, &aggregated.resources),
        "freshness": if aggregated.available { "Current" } else { "Stale" },
    })
}

/// The resources of an APIResourceList, each with its subresources.
fn resource_discovery(group: &str, version: &str, list: &Value) -> Vec<Value> {
    let all = || list["resources"].as_array().into_iter().flatten();
    let kind = |resource: &Value| {
        if resource["kind"].is_null() {
            return json!({"group": "", "version": "", "kind": ""});
        }
        let or = |field: &str, default: &str| {
            resource[field].as_str().filter(|text| !text.is_empty()).unwrap_or(default).to_owned()
        };
        json!({"group": or("group", group), "version": or("version", version), "kind": or("kind", "")})
    };
    let name = |resource: &Value| resource["name"].as_str().unwrap_or_default().to_owned();
    // Metrics adapters list `pods/METRIC` without `pods`. Add such a parent without a kind, so that clients
    // show only its subresources.
    let mut listed: HashSet<String> = all().map(name).collect();
    let unlisted = all().filter_map(|sub| {
        let parent = sub["name"].as_str()?.split_once('/')?.0;
        let made = json!({"name": parent, "namespaced": sub["namespaced"], "singularName": "", "verbs": []});
        listed.insert(parent.to_owned()).then_some(made)
    });
    let unlisted: Vec<Value> = unlisted.collect();
    let parents = all().filter(|resource| !name(resource).contains('/')).chain(&unlisted);
    parents
        .map(|resource| {
            let prefix = format!("{}/", name(resource));
            let below = all().filter_map(|sub| {
                let subresource = name(sub).strip_prefix(&prefix)?.to_owned();
                Some(json!({"subresource": subresource, "responseKind": kind(sub), "verbs": sub["verbs"]}))
            });
            let mut value = json!({
                "resource": name(resource),
                "responseKind": kind(resource),
                "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
                "singularResource": resource["singularName"],
                "verbs": resource["verbs"],
            });
            let below: Vec<Value> = below.collect();
            let lists = [
                ("shortNames", resource["shortNames"].clone()),
                ("categories", resource["categories"].clone()),
            ];
            for (field, list) in lists.into_iter().chain([("subresources", Value::from(below))]) {
                if list.as_array().is_some_and(|list| !list.is_empty()) {
                    value[field] = list;
                }
            }
            value
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources_are_below_their_resource() {
        let list = json!({"resources": [
            {"name": "tea", "singularName": "", "namespaced": true, "kind": "Tea", "verbs": ["get"], "shortNames": ["t"]},
            {"name": "tea/scale", "singularName": "", "namespaced": true, "group": "autoscaling", "version": "v1",
                "kind": "Scale", "verbs": ["update"]},
            {"name": "cups", "singularName": "cup", "namespaced": false, "kind": "Cup", "verbs": ["list"]},
            {"name": "pods/hits", "singularName": "", "namespaced": true, "kind": "Values", "verbs": ["get"]},
            {"name": "pods/load", "singularName": "", "namespaced": true, "kind": "Values", "verbs": ["get"]},
        ]});
        let kind = |group: &str, version: &str, kind: &str| json!({"group": group, "version": version, "kind": kind});
        let expect = json!([
            {"resource": "tea", "responseKind": kind("g", "v2", "Tea"), "scope": "Namespaced", "singularResource": "",
                "verbs": ["get"], "shortNames": ["t"], "subresources": [
                    {"subresource": "scale", "responseKind": kind("autoscaling", "v1", "Scale"), "verbs": ["update"]}]},
            {"resource": "cups", "responseKind": kind("g", "v2", "Cup"), "scope": "Cluster", "singularResource": "cup",
                "verbs": ["list"]},
            {"resource": "pods", "responseKind": kind("", "", ""), "scope": "Namespaced", "singularResource": "", "verbs": [],
                "subresources": [{"subresource": "hits", "responseKind": kind("g", "v2", "Values"), "verbs": ["get"]},
                    {"subresource": "load", "responseKind": kind("g", "v2", "Values"), "verbs": ["get"]}]},
        ]);
        assert_eq!(Value::from(resource_discovery("g", "v2", &list)), expect);
        assert_eq!(resource_discovery("g", "v2", &json!({"nonsense": 1})), Vec::<Value>::new());
    }
}
