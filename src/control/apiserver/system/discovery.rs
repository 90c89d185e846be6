//! Discovery, plain and aggregated, and `/version`: computed for each request from the catalog and the discovery
//! documents of extension API servers.

use crate::{
    aggregator::{self, apis::AggregatedApi},
    protocol::{request::RequestInfo, respond},
    server::Server,
};
use api::{
    catalog::{Catalog, Resource, Subresource},
    meta::status::Status,
};
use axum::response::Response;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use serve::version::{KUBERNETES, ROLLBACK_ANNOTATION, git_version, minor_of};
use sha2::{Digest, Sha256};
use std::collections::HashSet;

/// Answers `/`, `/version`, `/api…` and `/apis…`.
pub(crate) fn answer(server: &Server, info: &RequestInfo, headers: &HeaderMap) -> api::Result<Response> {
    let catalog = server.catalog();
    let served = Served { catalog: &catalog, aggregated: aggregator::aggregated_apis(server) };
    let parts: Vec<&str> = info.path.trim_matches('/').split('/').collect();
    if matches!(parts.as_slice(), ["api"] | ["apis"])
        && let Some(version) = aggregated(headers)
    {
        return Ok(aggregate(&served, parts[0] == "api", version, headers));
    }
    let value = match parts.as_slice() {
        [""] => root(&served),
        ["version"] => version(server),
        ["api"] => json!({
            "kind": "APIVersions",
            "versions": ["v1"],
            "serverAddressByClientCIDRs": [{
                "clientCIDR": "0.0.0.0/0",
                "serverAddress": server.config().advertised().to_string(),
            }],
        }),
        ["api", _] | ["apis", _, _] if !matches!(info.verb, "get" | "head") => {
            return Err(Status::method_not_allowed());
        }
        ["api", version] => resources(&catalog, "", version)?,
        ["apis"] => {
            let groups: Vec<Value> = served.groups().iter().map(|g| group(&served, g, false)).collect();
            json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
        }
        ["apis", name] if served.groups().iter().any(|g| g == name) => group(&served, name, true),
        ["apis", group, version] => resources(&catalog, group, version)?,
        _ => return Err(Status::not_found_path()),
    };
    // Discovery has JSON and YAML only, as custom resources have.
    Ok(respond::value(respond::negotiate(headers, true)?, StatusCode::OK, &value))
}

fn version(server: &Server) -> Value {
    let system = server.cached_get(&server.resource("", "namespaces"), "", "kube-system");
    let rollback = system.as_ref().and_then(|system| system.annotation(ROLLBACK_ANNOTATION));
    let is_earlier =
        |version: &&str| minor_of(version).is_some_and(|minor| Some(minor) < minor_of(KUBERNETES));
    let reported = rollback.filter(is_earlier).unwrap_or(git_version());
    json!({
        "major": "1",
        "minor": minor_of(reported).unwrap_or_default().to_string(),
        "gitVersion": reported,
        "gitCommit": "trireme",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("linux/{}", serve::version::architecture()),
    })
}

fn root(served: &Served<'_>) -> Value {
    let mut paths = vec!["/api".to_string(), "/apis".into()];
    for (group, version) in served.group_versions() {
        match group {
            "" => paths.push(format!("/api/{version}")),
            group => paths.extend([format!("/apis/{group}"), format!("/apis/{group}/{version}")]),
        }
    }
    paths.extend(
        [
            "/healthz",
            "/livez",
            "/metrics",
            "/metrics/slis",
            "/openapi/v2",
            "/openapi/v3",
            "/readyz",
            "/version",
        ]
        .map(String::from),
    );
    paths.sort();
    paths.dedup();
    json!({"paths": paths})
}

/// Groups and versions of this server and of extension API servers.
struct Served<'a> {
    catalog: &'a Catalog,
    aggregated: Vec<AggregatedApi>,
}

impl Served<'_> {
    /// All groups and versions without duplicates, this server's own first.
    fn group_versions(&self) -> Vec<(&str, &str)> {
        let mut all = self.catalog.group_versions();
        for one in &self.aggregated {
            if !all.contains(&(&one.group, &one.version)) {
                all.push((&one.group, &one.version));
            }
        }
        all
    }

    /// Groups in order, each once, without the core group.
    fn groups(&self) -> Vec<String> {
        let mut seen = HashSet::from([""]);
        let all = self.group_versions().into_iter().map(|(group, _)| group);
        all.filter(|group| seen.insert(group)).map(String::from).collect()
    }

    fn versions(&self, group: &str) -> Vec<&str> {
        let own = self.catalog.of_group(group).filter(|r| r.is_served()).map(|r| r.version.as_str());
        let aggregated = self.aggregated.iter().filter(|one| one.group == group);
        let mut seen = HashSet::new();
        own.chain(aggregated.map(|one| one.version.as_str()))
            .filter(|version| seen.insert(*version))
            .collect()
    }
}

fn group(served: &Served<'_>, name: &str, alone: bool) -> Value {
    let versions: Vec<Value> = served
        .versions(name)
        .iter()
        .map(|v| json!({"groupVersion": format!("{name}/{v}"), "version": v}))
        .collect();
    let mut group = json!({"name": name, "versions": versions, "preferredVersion": versions.first()});
    if alone {
        group["kind"] = "APIGroup".into();
        group["apiVersion"] = "v1".into();
    }
    group
}

fn resources(catalog: &Catalog, group: &str, version: &str) -> api::Result<Value> {
    let mut list = Vec::new();
    for r in catalog.of_group(group).filter(|r| r.version == version && r.is_served()) {
        list.push(resource(r));
        list.extend(r.subresources.iter().map(|sub| subresource(r, sub)));
    }
    if list.is_empty() {
        return Err(Status::not_found_path());
    }
    let group_version = if group.is_empty() { version.to_string() } else { format!("{group}/{version}") };
    let mut list = json!({"kind": "APIResourceList", "groupVersion": group_version, "resources": list});
    if !group.is_empty() {
        list["apiVersion"] = "v1".into();
    }
    Ok(list)
}

fn resource(r: &Resource) -> Value {
    let mut value = json!({
        "name": r.plural,
        "singularName": r.singular,
        "namespaced": r.namespaced,
        "kind": r.kind,
        "verbs": r.verbs.names().collect::<Vec<_>>(),
    });
    if !r.short_names.is_empty() {
        value["shortNames"] = json!(r.short_names);
    }
    if !r.categories.is_empty() {
        value["categories"] = json!(r.categories);
    }
    if !r.prefix.is_empty() {
        let hash = Sha256::digest(format!("{}/{}", r.storage, r.plural));
        value["storageVersionHash"] = base64(&hash[..8]).into();
    }
    value
}

fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)
}

fn subresource(r: &Resource, sub: &Subresource) -> Value {
    let mut value = json!({
        "name": format!("{}/{}", r.plural, sub.name),
        "singularName": "",
        "namespaced": r.namespaced,
        "kind": sub.gvk.kind,
        "verbs": sub.discovery_verbs(),
    });
    if sub.gvk.group != r.group || sub.gvk.version != r.version {
        value["group"] = sub.gvk.group.as_str().into();
        value["version"] = sub.gvk.version.as_str().into();
    }
    value
}

/// The version of aggregated discovery that the `Accept` header asks for, if any.
fn aggregated(headers: &HeaderMap) -> Option<&'static str> {
    let accept = headers.get(header::ACCEPT)?.to_str().ok()?;
    accept.split(',').find_map(|alternative| {
        let has = |text: &str| alternative.split(';').any(|p| p.trim() == text);
        if !has("as=APIGroupDiscoveryList") || !has("application/json") {
            return None;
        }
        if has("v=v2") { Some("v2") } else { has("v=v2beta1").then_some("v2beta1") }
    })
}

fn aggregate(served: &Served<'_>, core: bool, version: &'static str, headers: &HeaderMap) -> Response {
    let names = if core { vec![String::new()] } else { served.groups() };
    let items: Vec<Value> = names.iter().map(|group| discovery_group(served, group)).collect();
    let list = json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": format!("apidiscovery.k8s.io/{version}"),
        "metadata": {},
        "items": items,
    });
    let body = serde_json::to_vec(&list).unwrap_or_default();
    let hash: String = Sha256::digest(&body).iter().map(|b| format!("{b:02X}")).collect();
    let etag = format!("\"{hash}\"");
    let content_type = match version {
        "v2" => "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        _ => "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
    };
    let known =
        headers.get(header::IF_NONE_MATCH).and_then(|v| v.to_str().ok()).is_some_and(|t| t.contains(&etag));
    let mut response = if known {
        respond::raw(StatusCode::NOT_MODIFIED, content_type, Default::default())
    } else {
        respond::raw(StatusCode::OK, content_type, body.into())
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    response
}

fn discovery_group(served: &Served<'_>, group: &str) -> Value {
    let versions: Vec<Value> = served
        .versions(group)
        .iter()
        .map(|version| {
            let aggregated =
                served.aggregated.iter().find(|one| one.group == group && one.version == *version);
            if let Some(aggregated) = aggregated {
                return aggregator::version_discovery(aggregated);
            }
            let of_version =
                served.catalog.of_group(group).filter(|r| r.version == *version && r.is_served());
            let resources: Vec<Value> = of_version.map(|r| discovery_resource(r)).collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        })
        .collect();
    let metadata = if group.is_empty() { json!({}) } else { json!({"name": group}) };
    json!({"metadata": metadata, "versions": versions})
}

fn discovery_resource(r: &Resource) -> Value {
    // A built-in resource names only a group and version that differ from its own.
    let kind = |group: &str, version: &str, kind: &str| {
        let is_implied = !r.custom && group == r.group && version == r.version;
        let (group, version) = if is_implied { ("", "") } else { (group, version) };
        json!({"group": group, "version": version, "kind": kind})
    };
    let mut value = json!({
        "resource": r.plural,
        "responseKind": kind(&r.group, &r.version, &r.kind),
        "scope": if r.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": r.singular,
        "verbs": r.verbs.names().collect::<Vec<_>>(),
    });
    if !r.short_names.is_empty() {
        value["shortNames"] = json!(r.short_names);
    }
    if !r.categories.is_empty() {
        value["categories"] = json!(r.categories);
    }
    if !r.subresources.is_empty() {
        let subs = r.subresources.iter().map(|sub| {
            json!({
                "subresource": sub.name,
                "responseKind": kind(&sub.gvk.group, &sub.gvk.version, &sub.gvk.kind),
                "verbs": sub.discovery_verbs(),
            })
        });
        value["subresources"] = subs.collect();
    }
    value
}
