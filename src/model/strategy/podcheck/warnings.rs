//! Warnings for a valid pod spec: duplicate names, deprecated fields and impossible quantities. The messages
//! are Kubernetes'.

use super::{
    annotations::SECCOMP,
    apparmor, paths,
    spec::{Json, containers},
};
use crate::{
    MAX_WARNINGS,
    rules::{has, quantity, text, texts},
    values::{items, list, map, number},
};
use api::{
    Object,
    meta::{field::Path, name},
};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

const LABELS: &[(&str, &str)] = &[
    ("beta.kubernetes.io/arch", r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#),
    ("beta.kubernetes.io/os", r#"deprecated since v1.14; use "kubernetes.io/os" instead"#),
    (
        "failure-domain.beta.kubernetes.io/region",
        r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#,
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#,
    ),
    (
        "beta.kubernetes.io/instance-type",
        r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#,
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", r#"use "node-role.kubernetes.io/control-plane" instead"#),
];

const ANNOTATIONS: &[(&str, &str)] = &[
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    ("security.alpha.kubernetes.io/sysctls", r#"non-functional in v1.11+; use the "sysctls" field instead"#),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
];

const VOLUMES: &[(&str, &str)] = &[
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Resources that are measured in bytes.
const BYTES: [&str; 2] = ["memory", "ephemeral-storage"];

/// The warnings about a Pod, or about the template at `path` of a workload.
pub(crate) fn of(object: &Object, path: &str) -> Vec<String> {
    let (root, at) = match path {
        "" => (Some(&object.0), Path::root()),
        path => (object.map_at(path), Path::new(path)),
    };
    let Some(spec) = root.and_then(|root| map(root, "spec")) else { return Vec::new() };
    let mut found = Vec::new();
    if let Some(annotations) = root.and_then(|root| map(map(root, "metadata")?, "annotations")) {
        annotated(annotations, spec, &at.child("metadata").child("annotations"), &mut found);
    }
    let at = at.child("spec");
    placement(spec, &at, &mut found);
    for (i, volume) in items(spec, "volumes").into_iter().enumerate() {
        let at = at.child("volumes").index(i);
        sources(volume, &at, &mut found);
        if let Some(claim) =
            map(volume, "ephemeral").and_then(|e| map(map(e, "volumeClaimTemplate")?, "spec"))
        {
            of_claim_spec(
                claim,
                &at.child("ephemeral").child("volumeClaimTemplate").child("spec"),
                &mut found,
            );
        }
    }
    found.extend(paths::overlaps(spec));
    duplicates(spec, "hostAliases", "ip", &at, &mut found);
    duplicates(spec, "imagePullSecrets", "name", &at, &mut found);
    fractions(map(spec, "overhead"), &BYTES, &at.child("overhead"), &mut found);
    for (_, at, container) in containers(spec, &at) {
        for field in ["limits", "requests"] {
            let amounts = map(container, "resources").and_then(|resources| map(resources, field));
            fractions(amounts, &BYTES, &at.child("resources").child(field), &mut found);
        }
        variables(container, &at.child("env"), &mut found);
    }
    ports(spec, &at, &mut found);
    if number(spec, "terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        found.push(format!("{}: {why}", at.child("terminationGracePeriodSeconds")));
    }
    found
}

/// The warning for a name that is not a DNS label although pods inherit it. `used` says where the name is
/// used.
pub(crate) fn of_name(object: &Object, used: &str) -> Option<String> {
    let mistakes = name::dns1123_label(object.name());
    let text = "which can result in surprising behavior; a DNS label is recommended";
    (!mistakes.is_empty())
        .then(|| format!("metadata.name: this is used in {used}, {text}: [{}]", mistakes.join(" ")))
}

/// The warnings about the source of a volume.
fn sources(volume: &Json, at: &Path, found: &mut Vec<String>) {
    let old = VOLUMES.iter().filter(|(kind, _)| has(volume, kind));
    found.extend(old.map(|(kind, why)| format!("{}: {why}", at.child(kind))));
}

/// The warnings about the spec of a volume claim.
pub(crate) fn of_claim_spec(spec: &Json, at: &Path, found: &mut Vec<String>) {
    for field in ["requests", "limits"] {
        let amounts = map(spec, "resources").and_then(|resources| map(resources, field));
        fractions(amounts, &["storage"], &at.child("resources").child(field), found);
    }
}

/// The warnings about the claims that each pod of a StatefulSet gets.
pub(crate) fn of_claims(set: &Object) -> Vec<String> {
    let mut found = Vec::new();
    for (i, claim) in set.list_at("spec.volumeClaimTemplates").iter().enumerate() {
        let spec = claim.as_object().and_then(|claim| map(claim, "spec"));
        let at = Path::new("spec").child("volumeClaimTemplates").index(i);
        spec.into_iter().for_each(|spec| of_claim_spec(spec, &at, &mut found));
    }
    found
}

/// Warns about annotations that no longer work, and about deprecated annotations that disagree with their
/// replacement field.
fn annotated(annotations: &Json, spec: &Json, at: &Path, found: &mut Vec<String>) {
    let mut tell = |key: &str, why: &str| {
        if annotations.contains_key(key) {
            found.push(format!("{}: {why}", at.key(key)));
        }
    };
    let profile = |owner: &Json, field: &str| map(map(owner, "securityContext")?, field).cloned();
    ANNOTATIONS.iter().for_each(|(key, why)| tell(key, why));
    let unused = r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;
    if profile(spec, "seccompProfile").is_none() {
        tell(SECCOMP.0, unused);
    }
    for (_, _, container) in containers(spec, at) {
        let name = text(container, "name");
        if profile(container, "seccompProfile").is_none() {
            tell(&format!("{}{name}", SECCOMP.1), unused);
        }
        let key = format!("{}{name}", apparmor::ANNOTATION);
        let meant = apparmor::profile(text(annotations, &key));
        if profile(container, apparmor::FIELD).is_none()
            && (meant.is_none() || meant != profile(spec, apparmor::FIELD))
        {
            tell(&key, r#"deprecated since v1.30; use the "appArmorProfile" field instead"#);
        }
    }
}

/// The warning about a deprecated node label.
pub(crate) fn deprecated(label: &str) -> Option<&'static str> {
    LABELS.iter().find(|(key, _)| *key == label).map(|(_, why)| *why)
}

/// Warns about deprecated node labels, and about null label selectors, which match nothing.
fn placement(spec: &Json, at: &Path, found: &mut Vec<String>) {
    for key in map(spec, "nodeSelector").into_iter().flat_map(Json::keys) {
        found.extend(deprecated(key).map(|why| format!("{}: {why}", at.child("nodeSelector").key(key))));
    }
    if let Some(nodes) = map(spec, "affinity").and_then(|affinity| map(affinity, "nodeAffinity")) {
        node_affinity(nodes, &at.child("affinity").child("nodeAffinity"), found);
    }
    let nothing =
        |at: Path| format!("{}: a null labelSelector results in matching no pod", at.child("labelSelector"));
    for (i, constraint) in items(spec, "topologySpreadConstraints").into_iter().enumerate() {
        let (at, key) = (at.child("topologySpreadConstraints").index(i), text(constraint, "topologyKey"));
        found.extend(deprecated(key).map(|why| format!("{}: {key} is {why}", at.child("topologyKey"))));
        if !has(constraint, "labelSelector") {
            found.push(nothing(at));
        }
    }
    let Some(affinity) = map(spec, "affinity") else { return };
    for kind in ["podAffinity", "podAntiAffinity"] {
        let Some(pods) = map(affinity, kind) else { continue };
        for (field, inner) in [(REQUIRED, ""), (PREFERRED, "podAffinityTerm")] {
            for (i, term) in items(pods, field).into_iter().enumerate() {
                let at = at.child("affinity").child(kind).child(field).index(i);
                let (term, at) = match inner {
                    "" => (Some(term), at),
                    inner => (map(term, inner), at.child(inner)),
                };
                if term.is_some_and(|term| !has(term, "labelSelector")) {
                    found.push(nothing(at));
                }
            }
        }
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn node_affinity(nodes: &Json, at: &Path, found: &mut Vec<String>) {
    let required =
        map(nodes, REQUIRED).map(|required| items(required, "nodeSelectorTerms")).unwrap_or_default();
    for (i, term) in required.into_iter().enumerate() {
        node_term(term, false, &at.child(REQUIRED).child("nodeSelectorTerms").index(i), found);
    }
    for (i, preferred) in items(nodes, PREFERRED).into_iter().enumerate() {
        if let Some(term) = map(preferred, "preference") {
            node_term(term, true, &at.child(PREFERRED).index(i).child("preference"), found);
        }
    }
}

/// Warns about deprecated keys, and about invalid values in a preferred term. In a required term those values
/// are errors.
fn node_term(term: &Json, preferred: bool, at: &Path, found: &mut Vec<String>) {
    for (i, requirement) in items(term, "matchExpressions").into_iter().enumerate() {
        let (at, key) = (at.child("matchExpressions").index(i), text(requirement, "key"));
        found.extend(deprecated(key).map(|why| format!("{}: {key} is {why}", at.child("key"))));
        for (i, value) in texts(requirement, "values").into_iter().enumerate().filter(|_| preferred) {
            let at = at.child("values").index(i);
            found.extend(
                name::label_value(value).iter().map(|why| format!("{at}: {value} is invalid, {why}")),
            );
        }
    }
}

fn duplicates(spec: &Json, field: &str, key: &str, at: &Path, found: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (i, item) in items(spec, field).into_iter().enumerate() {
        let (at, value) = (at.child(field).index(i).child(key), text(item, key));
        if value.is_empty() && key == "name" {
            found.push(format!("{at}: invalid empty name {value:?}"));
        }
        if !seen.insert(value) {
            found.push(format!("{at}: duplicate {key} {value:?}"));
        }
    }
}

/// Warns about fractional bytes, such as `memory: 100m`.
fn fractions(amounts: Option<&Json>, counted: &[&str], at: &Path, found: &mut Vec<String>) {
    for name in counted {
        let amount = amounts.and_then(|amounts| quantity(amounts.get(*name)?));
        if let Some(amount) = amount.filter(|amount| !amount.is_whole()) {
            let why = format!("fractional byte value \"{amount}\" is invalid, must be an integer");
            found.push(format!("{}: {why}", at.key(name)));
        }
    }
}

/// Warns about a variable that hides an earlier one, unless it extends it, as in `PATH=$(PATH):/x`.
fn variables(container: &Json, at: &Path, found: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (i, variable) in items(container, "env").into_iter().enumerate() {
        let (name, value) = (text(variable, "name"), text(variable, "value"));
        let continues =
            |before: String| !has(variable, "valueFrom") && value != before && value.contains(&before);
        if !seen.insert(name) && !continues(format!("$({name})")) {
            found.push(format!(
                "{}: hides previous definition of {name:?}, which may be dropped when using apply",
                at.index(i)
            ));
        }
    }
}

/// Warns about conflicting ports. The number of pairs can be quadratic, so each port is compared only with
/// the first `MAX_WARNINGS` ports that have the same number and protocol, and the check stops at the limit on
/// warnings.
fn ports(spec: &Json, at: &Path, found: &mut Vec<String>) {
    let mut seen: HashMap<(i64, &str), Vec<(Path, &Json)>> = HashMap::new();
    let mut names: HashMap<&str, Path> = HashMap::new();
    let (mut by_name, full) = (Vec::new(), found.len() + MAX_WARNINGS);
    for (_, at, container) in containers(spec, at) {
        for (i, port) in list(container, "ports").filter_map(Value::as_object).enumerate() {
            if found.len() >= full {
                return;
            }
            let at = at.child("ports").index(i);
            let ((outside, address), inside) = (host(port), number(port, "containerPort").unwrap_or(0));
            if !address.is_empty() && outside == 0 {
                found.push(format!("{at}: hostIP set without hostPort: {}", shown(port)));
            }
            let others = seen.entry((inside, text(port, "protocol"))).or_default();
            for (place, other) in others.iter() {
                let (other, its_address) = host(other);
                let what = match () {
                    () if outside == other && address == its_address => "duplicate",
                    () if outside == 0 || other == 0 => "overlapping",
                    () if outside == other && address.is_empty() != its_address.is_empty() => {
                        "dangerously ambiguous"
                    }
                    () => continue,
                };
                found.push(format!("{at}: {what} port definition with {place}"));
            }
            if others.len() < MAX_WARNINGS {
                others.push((at.clone(), port));
            }
            let name = text(port, "name");
            if let Some(first) = names.get(name).filter(|_| !name.is_empty()) {
                by_name.push(format!(
                    "{at}: duplicate port name {name:?} with {first}, services and probes that select ports by name will use {first}"
                ));
            } else {
                names.insert(name, at);
            }
        }
    }
    found.extend(by_name);
}

/// The `hostPort` and `hostIP` of a port.
fn host(port: &Json) -> (i64, &str) {
    (number(port, "hostPort").unwrap_or(0), text(port, "hostIP"))
}

/// A port as Kubernetes prints it.
fn shown(port: &Json) -> String {
    let number = |field: &str| number(port, field).unwrap_or(0);
    format!(
        "{{Name:{} HostPort:{} ContainerPort:{} Protocol:{} HostIP:{}}}",
        text(port, "name"),
        number("hostPort"),
        number("containerPort"),
        text(port, "protocol"),
        text(port, "hostIP")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn questionable_pod_specs_get_warnings() {
        let check = |spec: Value, expect: &[&str]| {
            let pod = Object::try_from(json!({"spec": spec})).unwrap();
            assert_eq!(of(&pod, ""), expect, "{spec}");
        };
        let env = |list: Value| json!({"containers": [{"env": list}]});
        let hides = r#"spec.containers[0].env[1]: hides previous definition of "A", which may be dropped when using apply"#;
        check(env(json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}])), &[hides]);
        check(env(json!([{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}])), &[]);
        check(env(json!([{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)"}])), &[hides]);
        let port = |rest: Value| {
            let mut port = json!({"containerPort": 80, "protocol": "TCP"});
            port.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
            port
        };
        let ports = |a: Value, b: Value| json!({"containers": [{"ports": [port(a)]}, {"ports": [port(b)]}]});
        let with = "port definition with spec.containers[0].ports[0]";
        let second = "spec.containers[1].ports[0]";
        check(ports(json!({}), json!({})), &[&format!("{second}: duplicate {with}")]);
        check(ports(json!({}), json!({"hostPort": 80})), &[&format!("{second}: overlapping {with}")]);
        check(ports(json!({"hostPort": 80}), json!({"hostPort": 81})), &[]);
        check(
            json!({"containers": [{"ports": [
                {"name": "a", "containerPort": 1}, {"name": "a", "containerPort": 2}]}]}),
            &[
                r#"spec.containers[0].ports[1]: duplicate port name "a" with spec.containers[0].ports[0], services and probes that select ports by name will use spec.containers[0].ports[0]"#,
            ],
        );
        check(
            json!({"containers": [{"resources": {"limits": {"memory": "100m"}}}]}),
            &[
                r#"spec.containers[0].resources.limits[memory]: fractional byte value "100m" is invalid, must be an integer"#,
            ],
        );
        check(
            json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}, "containers": []}),
            &[
                r#"spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use "kubernetes.io/os" instead"#,
            ],
        );
        check(
            json!({"containers": [], "terminationGracePeriodSeconds": -1}),
            &[
                "spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1",
            ],
        );
    }
}
