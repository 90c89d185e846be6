//! The fields that field selectors support for each kind, and how their values are read.

use std::{borrow::Cow, collections::BTreeMap};

use meta::{Object, Result, Status, group::is_same_group, selector::FieldSelector};

use crate::{
    catalog::Resource,
    codec::outline::{self, Outline},
};

/// A selectable field: its name in selectors, its path in the object, and its value when absent.
struct Field(&'static str, &'static str, &'static str);

const fn same(path: &'static str) -> Field {
    Field(path, path, "")
}

const PODS: &[Field] = &[
    same("spec.nodeName"),
    same("spec.restartPolicy"),
    same("spec.schedulerName"),
    same("spec.serviceAccountName"),
    Field("spec.hostNetwork", "spec.hostNetwork", "false"),
    same("status.phase"),
    same("status.podIP"),
    same("status.nominatedNodeName"),
];
/// The component that reported an Event. Newer clients set `reportingComponent` instead.
const SOURCE: &str = "source.component";
const EVENTS: &[Field] = &[
    same("involvedObject.kind"),
    same("involvedObject.namespace"),
    same("involvedObject.name"),
    same("involvedObject.uid"),
    same("involvedObject.apiVersion"),
    same("involvedObject.resourceVersion"),
    same("involvedObject.fieldPath"),
    same("reason"),
    same("reportingComponent"),
    Field("source", SOURCE, ""),
    same("type"),
];
/// Maps the fields of events.k8s.io to those of the core group, in which Events are stored.
const EVENTS_V1: &[(&str, &str)] = &[
    ("metadata.name", "metadata.name"),
    ("metadata.namespace", "metadata.namespace"),
    ("regarding.kind", "involvedObject.kind"),
    ("regarding.namespace", "involvedObject.namespace"),
    ("regarding.name", "involvedObject.name"),
    ("regarding.uid", "involvedObject.uid"),
    ("regarding.apiVersion", "involvedObject.apiVersion"),
    ("regarding.resourceVersion", "involvedObject.resourceVersion"),
    ("regarding.fieldPath", "involvedObject.fieldPath"),
    ("reason", "reason"),
    ("reportingController", "reportingComponent"),
    ("type", "type"),
];

/// Group, plural, fields beyond `metadata.name` and `metadata.namespace`.
const TABLE: &[(&str, &str, &[Field])] = &[
    ("", "pods", PODS),
    ("", "events", EVENTS),
    ("", "nodes", &[Field("spec.unschedulable", "spec.unschedulable", "false")]),
    ("", "namespaces", &[same("status.phase")]),
    ("", "secrets", &[same("type")]),
    ("", "services", &[same("spec.clusterIP"), same("spec.type")]),
    ("", "replicationcontrollers", &[Field("status.replicas", "status.replicas", "0")]),
    ("batch", "jobs", &[Field("status.successful", "status.succeeded", "0")]),
    ("certificates.k8s.io", "certificatesigningrequests", &[same("spec.signerName")]),
    ("certificates.k8s.io", "clustertrustbundles", &[same("spec.signerName")]),
    (
        "certificates.k8s.io",
        "podcertificaterequests",
        &[same("spec.signerName"), same("spec.podName"), same("spec.nodeName")],
    ),
    ("resource.k8s.io", "resourceslices", &[same("spec.nodeName"), same("spec.driver")]),
    ("networking.k8s.io", "ipaddresses", &[same("spec.parentRef")]),
];

fn fields_of(resource: &Resource) -> &'static [Field] {
    if resource.custom {
        return &[];
    }
    let row = TABLE
        .iter()
        .find(|(group, plural, _)| *plural == resource.plural && is_same_group(group, &resource.group));
    row.map_or(&[], |(_, _, fields)| fields)
}

/// The fields by which this object can be selected, with their values.
pub fn selectable<'a>(resource: &'a Resource, object: &'a Object) -> Vec<(&'a str, Cow<'a, str>)> {
    values(resource, |path| outline::text(object.get(path)?))
}

/// Like [`selectable`], but reads the value at each path with `text`.
fn values<'a>(
    resource: &'a Resource,
    text: impl Fn(&str) -> Option<Cow<'a, str>>,
) -> Vec<(&'a str, Cow<'a, str>)> {
    let fields = fields_of(resource);
    let mut values = Vec::with_capacity(2 + fields.len());
    values.push((NAME, text(NAME).unwrap_or_default()));
    if resource.namespaced {
        values.push((NAMESPACE, text(NAMESPACE).unwrap_or_default()));
    }
    for Field(name, path, absent) in fields {
        let value = text(path).filter(|value| *path != SOURCE || !value.is_empty());
        let value = value.or_else(|| if *path == SOURCE { text("reportingComponent") } else { None });
        values.push((*name, value.unwrap_or(Cow::Borrowed(absent))));
    }
    // Include the selectable fields of every version of the CRD.
    for path in resource.shared.as_ref().map_or(&resource.selectable, |shared| &shared.selectable) {
        values.push((path.as_str(), text(path).unwrap_or_default()));
    }
    values
}

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";
const UID: &str = "metadata.uid";
const LABELS: &str = "metadata.labels";
const VERSION: &str = "metadata.resourceVersion";

/// The uid of an object, and the values that label and field selectors match.
#[derive(Debug, PartialEq)]
pub struct Selectable<'a> {
    /// `metadata.uid`.
    pub uid: Cow<'a, str>,
    /// `metadata.labels`.
    pub labels: Vec<(&'a str, &'a str)>,
    /// See [`selectable`].
    pub fields: Vec<(&'a str, Cow<'a, str>)>,
}

impl<'a> Selectable<'a> {
    /// The uid, labels and selectable fields of a parsed object.
    pub fn of(resource: &'a Resource, object: &'a Object) -> Self {
        let labels = object.labels().into_iter().flatten();
        let labels = labels.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?))).collect();
        Self { uid: object.uid().into(), labels, fields: selectable(resource, object) }
    }
}

/// Reads the [`Selectable`] of stored objects of a built-in kind without parsing the rest.
#[derive(Debug)]
pub struct Selectables {
    outline: Outline,
    opening: Vec<u8>,
}

impl Selectables {
    /// A reader for the objects of a resource.
    pub fn of(resource: &Resource) -> Self {
        let fields = fields_of(resource).iter().map(|Field(_, path, _)| *path);
        let paths = [NAME, NAMESPACE, UID, LABELS, VERSION, "kind", "apiVersion"].into_iter().chain(fields);
        let opening = Object::new(&resource.group_version(), &resource.kind).opening();
        Self { outline: Outline::of(paths), opening }
    }

    /// The `kind` and `apiVersion` prefix of the objects' JSON: see [`Object::opening`].
    pub fn opening(&self) -> &[u8] {
        &self.opening
    }

    /// The [`Selectable`] of a stored value; `None` for a custom resource, and for JSON that API servers did
    /// not write.
    pub fn read<'a>(&self, resource: &'a Resource, json: &'a [u8]) -> Option<Selectable<'a>> {
        let parts = if resource.custom { None } else { self.outline.read(json) };
        let parts = parts.filter(|parts| parts.json(VERSION).is_none())?;
        parts.json(NAME).filter(|name| name.starts_with('"'))?;
        let labels = parts.json(LABELS).map_or(Ok(BTreeMap::new()), serde_json::from_str).ok()?;
        Some(Selectable {
            uid: parts.text(UID).unwrap_or_default(),
            labels: labels.into_iter().collect(),
            fields: values(resource, |path| parts.text(path)),
        })
    }
}

/// Parses a field selector for the requested resource, and maps its fields to those of [`selectable`].
///
/// # Errors
/// 400 for a malformed selector or an unsupported field.
pub fn selector(requested: &Resource, stored: &Resource, text: &str) -> Result<FieldSelector> {
    let mut selector = FieldSelector::parse(text)?;
    if requested.group == "events.k8s.io" {
        selector = selector.renamed(|name| {
            let known = EVENTS_V1.iter().find(|(own, _)| *own == name);
            known.map(|(_, stored)| (*stored).to_owned()).ok_or_else(|| unsupported(name))
        })?;
    }
    if is_pods(stored) {
        let current = |name: &str| if name == "spec.host" { "spec.nodeName" } else { name }.to_owned();
        selector = selector.renamed(|name| Ok(current(name)))?;
    }
    check(stored, &selector)?;
    Ok(selector)
}

fn is_pods(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "pods"
}

fn unsupported(field: &str) -> Status {
    Status::bad_request(format!("field label not supported: {field}"))
}

/// Rejects unsupported fields with kube-apiserver's messages.
fn check(resource: &Resource, selector: &FieldSelector) -> Result<()> {
    for term in selector.terms() {
        let field = term.field.as_str();
        let is_plain = !resource.custom && fields_of(resource).is_empty();
        let metadata = field == NAME || field == NAMESPACE && (resource.namespaced || is_plain);
        // Kubernetes accepts `status.podIPs`, whose value is empty for every pod.
        let known = fields_of(resource).iter().any(|Field(name, ..)| *name == field)
            || field == "status.podIPs" && is_pods(resource);
        if !metadata && !known && !resource.selectable.iter().any(|s| s == field) {
            let text = if is_plain {
                let own = r#"only "metadata.name", "metadata.namespace""#;
                format!("{field:?} is not a known field selector: {own}")
            } else {
                format!("field label not supported: {field}")
            };
            return Err(Status::bad_request(text));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Catalog;

    fn resource(group: &str, plural: &str) -> Resource {
        Resource::clone(Catalog::builtin().preferred(group, plural).unwrap())
    }

    #[test]
    fn selecting_by_field() {
        let check = |group: &str, plural: &str, object: serde_json::Value, text: &str, expect: bool| {
            let (requested, object) = (resource(group, plural), Object::try_from(object).unwrap());
            let stored = if group == "events.k8s.io" { resource("", plural) } else { requested.clone() };
            let selector = selector(&requested, &stored, text).unwrap();
            let fields: std::collections::HashMap<_, _> = selectable(&stored, &object).into_iter().collect();
            assert_eq!(selector.matches(|name| &fields[name]), expect, "{text}");
        };
        let pod = json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"nodeName": "w1"},
            "status": {"phase": "Running"}});
        check("", "pods", pod.clone(), "spec.nodeName=w1,status.phase!=Failed", true);
        check("", "pods", pod.clone(), "spec.hostNetwork=false,spec.host=w1", true);
        check("", "pods", pod.clone(), "metadata.namespace=x", false);
        check("", "pods", pod, "status.podIP=", true);
        check("", "nodes", json!({"spec": {"unschedulable": true}}), "spec.unschedulable=true", true);
        check("batch", "jobs", json!({}), "status.successful=0", true);
        let event = json!({"involvedObject": {"name": "p"}, "source": {"component": "kubelet"}});
        check("", "events", event.clone(), "source=kubelet", true);
        check("", "events", json!({"source": {}, "reportingComponent": "job"}), "source=job", true);
        check("events.k8s.io", "events", event, "regarding.name=p,reportingController=", true);
    }

    #[test]
    fn stored_bytes_and_parsed_objects_give_the_same_selectable_fields() {
        let metadata = json!({"name": "a\"b", "namespace": "n", "uid": "u", "labels": {"b": "1", "a": ""}});
        let object = json!({"metadata": metadata, "spec": {"nodeName": "w1", "hostNetwork": true, "parentRef": {"name": "p"}},
            "status": {"phase": null, "replicas": 3}, "source": {}, "reportingComponent": "job"});
        let object = Object::try_from(object).unwrap();
        let bytes = object.to_bytes();
        for resource in Catalog::builtin().iter() {
            let read = Selectables::of(resource).read(resource, &bytes);
            assert_eq!(read, Some(Selectable::of(resource, &object)), "{}", resource.plural);
        }
        let pods = resource("", "pods");
        let unusual: [&[u8]; 4] = [
            br#"{"metadata":{"name":"a","resourceVersion":"1"}}"#,
            br#"{"metadata":{"name":"a","labels":{"a":null}}}"#,
            br#"{"metadata":{"name":1}}"#,
            b"{\"metadata\":{\"name\":\"a\"},\"skipped\":\"\xff\"}",
        ];
        for json in unusual {
            assert_eq!(Selectables::of(&pods).read(&pods, json), None, "{}", json.escape_ascii());
        }
    }

    #[test]
    fn other_fields_are_refused() {
        let check = |group: &str, plural: &str, text: &str, expect: &str| {
            let resource = resource(group, plural);
            let error = selector(&resource, &resource, text).unwrap_err();
            assert_eq!(error.message(), expect);
        };
        check("", "pods", "spec.x=1", "field label not supported: spec.x");
        check(
            "events.k8s.io",
            "events",
            "involvedObject.name=p",
            "field label not supported: involvedObject.name",
        );
        let maps = r#""data" is not a known field selector: only "metadata.name", "metadata.namespace""#;
        check("", "configmaps", "data=1", maps);
    }
}
