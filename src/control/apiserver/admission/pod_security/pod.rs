//! Helpers for the checks: access to a pod's containers and security contexts, and formatting of violations.

use serde_json::{Map, Value};
use std::collections::BTreeSet;

pub(super) type Json = Map<String, Value>;

/// A pod's spec and annotations, from a Pod or from the template of a workload.
#[derive(Clone, Copy)]
pub(super) struct Pod<'a> {
    pub(super) annotations: Option<&'a Json>,
    pub(super) spec: &'a Json,
}

impl<'a> Pod<'a> {
    /// All containers: init, regular and ephemeral.
    pub(super) fn containers(self) -> impl Iterator<Item = &'a Json> {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| items(self.spec, list))
    }

    /// The owners of security contexts: the pod's spec, then its containers.
    pub(super) fn contexts(self) -> impl Iterator<Item = &'a Json> {
        std::iter::once(self.spec).chain(self.containers())
    }

    /// The names of the containers for which `f` holds, in order.
    pub(super) fn containers_that(self, f: impl Fn(&Json) -> bool) -> Vec<&'a str> {
        self.containers().filter(|container| f(container)).map(|container| text(container, "name")).collect()
    }

    /// Whether the pod runs in a user namespace (`hostUsers: false`), in which root is unprivileged on the
    /// node.
    pub(super) fn has_users_of_its_own(self) -> bool {
        self.spec.get("hostUsers") == Some(&Value::Bool(false))
    }

    pub(super) fn is_windows(self) -> bool {
        map(self.spec, "os").is_some_and(|os| text(os, "name") == "windows")
    }
}

/// The value at a dotted path below `securityContext` of a pod or a container.
pub(super) fn security<'a>(owner: &'a Json, path: &str) -> Option<&'a Value> {
    let mut at = owner.get("securityContext")?;
    for field in path.split('.') {
        at = at.get(field)?;
    }
    (!at.is_null()).then_some(at)
}

pub(super) fn map<'a>(owner: &'a Json, field: &str) -> Option<&'a Json> {
    owner.get(field).and_then(Value::as_object)
}

pub(super) fn items<'a>(owner: &'a Json, field: &str) -> impl Iterator<Item = &'a Json> + use<'a> {
    owner.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_object)
}

pub(super) fn text<'a>(owner: &'a Json, field: &str) -> &'a str {
    owner.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Formats texts as a quoted list: `"a", "b"`.
pub(super) fn quoted<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> String {
    texts.into_iter().map(|text| format!("\"{}\"", text.as_ref())).collect::<Vec<_>>().join(", ")
}

/// Formats names after a singular or plural noun: `container "a"` or `containers "a", "b"`.
pub(super) fn format_names(what: &str, names: &[&str]) -> String {
    format!("{} {}", plural(what, names.len()), quoted(names))
}

pub(super) fn plural(what: &str, count: usize) -> String {
    if count == 1 { what.to_owned() } else { format!("{what}s") }
}

/// The forbidden values found in one security context field, and who set them: the pod, containers, or both.
pub(super) struct Offenders<'a> {
    pod: bool,
    containers: Vec<&'a str>,
    pub(super) values: BTreeSet<String>,
}

impl<'a> Offenders<'a> {
    /// Checks `path` in all security contexts. `bad` returns the text of a forbidden value.
    pub(super) fn find(pod: Pod<'a>, path: &str, bad: impl Fn(&Value) -> Option<String>) -> Self {
        let mut values = BTreeSet::new();
        let mut offends = |owner: &Json| {
            let found = security(owner, path).and_then(&bad);
            let is_bad = found.is_some();
            values.extend(found);
            is_bad
        };
        let by_pod = offends(pod.spec);
        let containers = pod.containers().filter(|c| offends(c)).map(|c| text(c, "name")).collect();
        Self { pod: by_pod, containers, values }
    }

    /// Names the offenders, as in `pod and containers "a", "b"`. `None` if there are no offenders.
    pub(super) fn describe(&self) -> Option<String> {
        let containers = || format_names("container", &self.containers);
        match (self.pod, self.containers.is_empty()) {
            (false, true) => None,
            (true, true) => Some("pod".to_owned()),
            (false, false) => Some(containers()),
            (true, false) => Some(format!("pod and {}", containers())),
        }
    }
}
