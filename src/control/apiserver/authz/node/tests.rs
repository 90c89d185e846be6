//! Tests of the node authorizer: the permissions of node w1 in a small cluster.

use super::*;
use serde_json::{Value, json};

struct Objects(Vec<(&'static str, Arc<Object>)>);

impl View for Objects {
    fn is_bound(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.get("", "pods", namespace, name).is_some_and(|pod| pod.str_at("spec.nodeName") == node)
    }

    fn get(&self, _: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let fits = |(kind, o): &&(&str, Arc<Object>)| {
            *kind == plural && o.namespace() == namespace && o.name() == name
        };
        self.0.iter().find(fits).map(|(_, object)| object.clone())
    }

    fn pods(&self, node: &str, namespace: &str) -> Box<dyn Iterator<Item = Arc<References>>> {
        let fits = |o: &&(&str, Arc<Object>)| {
            o.0 == "pods"
                && o.1.str_at("spec.nodeName") == node
                && (namespace.is_empty() || o.1.namespace() == namespace)
        };
        let pods: Vec<_> = self.0.iter().filter(fits).map(|(_, pod)| Arc::new(References::of(pod))).collect();
        Box::new(pods.into_iter())
    }
}

fn object(value: Value) -> Arc<Object> {
    Arc::new(Object(value.as_object().unwrap().clone()))
}

fn pod(name: &str, node: &str, rest: Value) -> (&'static str, Arc<Object>) {
    let mut pod = json!({"metadata": {"name": name, "namespace": "a"}, "spec": rest});
    pod["spec"]["nodeName"] = json!(node);
    ("pods", object(pod))
}

fn world() -> Objects {
    let mut mirror = pod("static-w1", "w1", json!({"volumes": [{"secret": {"secretName": "stolen"}}]})).1;
    Arc::make_mut(&mut mirror).set_annotation("kubernetes.io/config.mirror", "x");
    Objects(vec![
        pod(
            "p1",
            "w1",
            json!({
                "serviceAccountName": "sa1",
                "imagePullSecrets": [{"name": "pull"}],
                "containers": [{
                    "env": [{"valueFrom": {"secretKeyRef": {"name": "env-secret"}}}],
                    "envFrom": [{"configMapRef": {"name": "env-map"}}],
                }],
                "initContainers": [{"envFrom": [{"secretRef": {"name": "init-secret"}}]}],
                "volumes": [
                    {"name": "v", "secret": {"secretName": "vol-secret"}},
                    {"name": "c", "configMap": {"name": "vol-map"}},
                    {"name": "d", "persistentVolumeClaim": {"claimName": "claim"}},
                    {"name": "e", "ephemeral": {}},
                    {"name": "o", "cinder": {"secretRef": {"name": "cinder"}}},
                    {"name": "p", "projected": {"sources": [{"secret": {"name": "proj-secret"}}, {"configMap": {"name": "kube-root-ca.crt"}}]}},
                ],
            }),
        ),
        pod(
            "p2",
            "w2",
            json!({"volumes": [{"secret": {"secretName": "other"}}], "serviceAccountName": "sa2"}),
        ),
        ("pods", mirror),
        (
            "persistentvolumeclaims",
            object(json!({"metadata": {"name": "claim", "namespace": "a"}, "spec": {"volumeName": "pv1"}})),
        ),
        (
            "persistentvolumes",
            object(json!({"metadata": {"name": "pv1"}, "spec": {
                "claimRef": {"namespace": "a", "name": "claim"},
                "csi": {"nodeStageSecretRef": {"namespace": "storage", "name": "csi-secret"}},
            }})),
        ),
        ("resourceslices", object(json!({"metadata": {"name": "own"}, "spec": {"nodeName": "w1"}}))),
        ("resourceslices", object(json!({"metadata": {"name": "other"}, "spec": {"nodeName": "w2"}}))),
        (
            "nodes",
            object(json!({"metadata": {"name": "w1"},
            "spec": {"configSource": {"configMap": {"namespace": "a", "name": "config"}}}})),
        ),
        ("volumeattachments", object(json!({"metadata": {"name": "va1"}, "spec": {"nodeName": "w1"}}))),
    ])
}

/// Asserts whether the request in `line` is allowed. The format is
/// `VERB GROUP:RESOURCE[/SUB] [NAMESPACE/]NAME`, optionally followed by a field selector. The name `-` means
/// no name.
fn check(line: &str, expect: bool) {
    let words: Vec<&str> = line.split(' ').collect();
    let (group, resource) = words[1].split_once(':').unwrap_or(("", words[1]));
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let (namespace, name) = words[2].split_once('/').unwrap_or(("", words[2]));
    let attrs = Attributes {
        subresource,
        namespace,
        name: if name == "-" { "" } else { name },
        field_selector: words.get(3).copied().unwrap_or_default(),
        ..Attributes::resource(words[0], group, resource)
    };
    let user = UserInfo::authenticated("system:node:w1", vec!["system:nodes".into()]);
    let verdict = authorize(&world(), &user, &attrs);
    assert_eq!(verdict.is_allowed(), expect, "{line}: {verdict:?}");
}

#[test]
fn node_reads_are_restricted() {
    for secret in ["pull", "env-secret", "init-secret", "vol-secret", "proj-secret", "cinder"] {
        check(&format!("get secrets a/{secret}"), true);
        check(&format!("watch secrets a/{secret}"), true);
        check(&format!("get secrets b/{secret}"), false);
        check(&format!("update secrets a/{secret}"), false);
    }
    check("get secrets a/other", false);
    check("get secrets a/stolen", false);
    check("list secrets a/-", false);
    check("get secrets storage/csi-secret", true);
    check("get configmaps a/env-map", true);
    check("get configmaps a/vol-map", true);
    check("list configmaps a/kube-root-ca.crt", true);
    check("get configmaps a/nope", false);
    check("get configmaps a/config", false);
    check("get persistentvolumeclaims/status a/claim", false);
    check("get resource.k8s.io:resourceslices own", true);
    check("get resource.k8s.io:resourceslices other", false);
    check("get persistentvolumeclaims a/claim", true);
    check("get persistentvolumeclaims a/p1-e", true);
    check("list persistentvolumeclaims a/claim", false);
    check("patch persistentvolumeclaims/status a/claim", true);
    check("get persistentvolumes pv1", true);
    check("get persistentvolumes pv2", false);
    check("get storage.k8s.io:volumeattachments va1", true);
    check("get pods a/p1", true);
    check("get pods a/p2", false);
    check("list pods -", false);
    check("watch pods - spec.nodeName=w1", true);
    check("watch pods - spec.nodeName=w2", false);
    check("get nodes w1", true);
    check("get nodes w2", false);
    check("list nodes -", false);
    check("list services -", true);
    check("list node.k8s.io:runtimeclasses -", true);
    check("list apps:deployments -", false);
    check("get pods/exec a/p1", false);
}

#[test]
fn secrets_of_persistent_volumes() {
    let check = |mut spec: Value, claim: &str, namespace: &str, expect: bool| {
        spec["claimRef"] = json!({"namespace": "a", "name": claim});
        let mut world = world();
        world.0.insert(0, ("persistentvolumes", object(json!({"metadata": {"name": "pv1"}, "spec": spec}))));
        assert_eq!(volume_refers(&world, "w1", namespace, "s"), expect, "{spec} {namespace}");
        assert!(!volume_refers(&world, "w2", namespace, "s"), "{spec} {namespace}");
    };
    let (full, short) = (json!({"namespace": "storage", "name": "s"}), json!({"name": "s"}));
    for field in ["nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"] {
        check(json!({"csi": {field: full}}), "claim", "storage", true);
        check(json!({"csi": {field: full}}), "another-claim", "storage", false);
    }
    for field in ["controllerPublishSecretRef", "controllerExpandSecretRef"] {
        check(json!({"csi": {field: full}}), "claim", "storage", false);
    }
    for source in ["cephfs", "cinder", "flexVolume", "iscsi", "rbd", "scaleIO", "storageos"] {
        check(json!({source: {"secretRef": full}}), "claim", "storage", true);
        check(json!({source: {"secretRef": full}}), "claim", "a", false);
        check(json!({source: {"secretRef": short}}), "claim", "a", !matches!(source, "cinder" | "storageos"));
    }
    check(json!({"azureFile": {"secretName": "s"}}), "claim", "a", true);
    check(json!({"azureFile": {"secretName": "s", "secretNamespace": "storage"}}), "claim", "a", false);
}

#[test]
fn node_writes_are_restricted() {
    check("create nodes -", true);
    check("patch nodes/status w1", true);
    check("patch nodes/status w2", false);
    check("update nodes w1", true);
    check("delete nodes w1", false);
    check("patch pods/status a/p1", true);
    check("create pods a/-", true);
    check("delete pods a/p1", true);
    check("update pods a/p1", false);
    check("create pods/eviction a/p1", true);
    check("create pods/binding a/p1", false);
    check("create serviceaccounts/token a/sa1", true);
    check("create serviceaccounts/token a/sa2", false);
    check("create serviceaccounts a/sa1", false);
    check("update coordination.k8s.io:leases kube-node-lease/w1", true);
    check("create coordination.k8s.io:leases kube-node-lease/-", true);
    check("update coordination.k8s.io:leases kube-node-lease/w2", false);
    check("update coordination.k8s.io:leases kube-system/w1", false);
    check("list coordination.k8s.io:leases kube-node-lease/-", false);
    check("create storage.k8s.io:csinodes -", true);
    check("update storage.k8s.io:csinodes w2", false);
    check("create certificates.k8s.io:certificatesigningrequests -", true);
    check("update certificates.k8s.io:certificatesigningrequests/approval x", false);
    check("create authentication.k8s.io:tokenreviews -", true);
    check("create events a/-", true);
}

#[test]
fn other_users_get_no_opinion() {
    let attrs = Attributes::resource("get", "", "secrets");
    let check = |name: &str, groups: &[&str], expect: &str| {
        let groups = groups.iter().map(|g| (*g).to_owned()).collect();
        let decision = authorize(&world(), &UserInfo::authenticated(name, groups), &attrs);
        assert_eq!(decision, no_opinion(expect));
    };
    check("bob", &[], "");
    check("system:node:w1", &[], "");
    check("bob", &["system:nodes"], "unknown node for user \"bob\"");
    check("system:node:w1", &["system:nodes"], "No Object name found");
}
