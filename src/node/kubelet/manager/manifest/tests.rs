//! Manifests as people write and save them, with the verdicts of Kubernetes' kubelet.

use serde_json::json;

use super::*;

pub(crate) const WEB: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec:\n  containers: [{name: c, image: i, resources: {limits: {cpu: 1}}}]\n";

fn parse(text: &str) -> Manifest {
    Manifest::parse(text, "w1").unwrap_or_else(|error| panic!("{text}: {error}")).unwrap()
}

fn with_spec(line: &str) -> String {
    format!("{WEB}  {line}\n")
}

fn spec_of(text: &str) -> Value {
    json!(parse(text).pod("u").spec)
}

#[test]
fn a_manifest_becomes_a_pod() {
    let saved = "{name: web, uid: x, resourceVersion: '5', deletionTimestamp: '2020-01-01T00:00:00Z'}";
    let mut pod = json!(parse(&WEB.replace("{name: web}", saved)).pod("u"));
    pod["metadata"]["annotations"][SEEN_ANNOTATION] = "".into();
    let annotations = json!({SOURCE_ANNOTATION: "file", HASH_ANNOTATION: "u", SEEN_ANNOTATION: ""});
    assert_eq!(
        pod["metadata"],
        json!({"name": "web-w1", "namespace": "default", "uid": "u", "annotations": annotations})
    );
    assert_eq!(pod["spec"]["nodeName"], "w1");
    let volume = spec_of(&with_spec("volumes: [{name: v, downwardAPI: {defaultMode: 0440}}]"));
    assert_eq!(volume["volumes"][0]["downwardAPI"]["defaultMode"], 0o440);
    assert_eq!(spec_of(&with_spec("hostNetwork: yes"))["hostNetwork"], true);
}

#[test]
fn the_form_of_a_manifest_does_not_matter() {
    let in_json = json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "web"},
        "spec": {"containers": [{"image": "i", "name": "c", "resources": {"limits": {"cpu": "1000m"}}}]}});
    let in_json = format!("{in_json:#}").replace("  ", "\t");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| {
        decode(&format!("\u{feff}{WEB}").encode_utf16().flat_map(bytes).collect::<Vec<_>>())
    };
    for text in [
        format!("# A comment\n---\n{WEB}\n---\n"),
        format!("\u{feff}{WEB}"),
        format!("\u{feff}{in_json}"),
        in_json,
        WEB.replace('\n', "\r\n"),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
        format!("{WEB}---\n{}", WEB.replace("web", "second")),
        format!("{WEB}---\n[a: {{\n"),
        WEB.replace("image: i", "image: other, image: i"),
        WEB.replace("image: i", "image: i, imagine: x"),
        WEB.replace("{name: web}", "{name: web, namespace: default, creationTimestamp: null, labels: {}}"),
        with_spec(
            "dnsPolicy: ClusterFirst\n  hostNetwork: false\n  nodeName: other\nstatus: {phase: Failed}",
        ),
    ] {
        let manifest = parse(&text);
        assert!(manifest.is_same_pod(&parse(WEB)), "{text}");
        assert_eq!(manifest.violation, None, "{text}");
    }
    for text in
        [WEB.replace("image: i", "image: j"), WEB.replace("{name: web}", "{name: web, labels: {a: b}}")]
    {
        assert!(!parse(&text).is_same_pod(&parse(WEB)), "{text}");
    }
    for text in ["", "\n", "# apiVersion: v1\n", "---\n"] {
        assert!(Manifest::parse(text, "w1").unwrap().is_none(), "{text}");
    }
}

#[test]
fn invalid_manifests_are_refused() {
    let container = |fields: &str| WEB.replace("image: i", &format!("image: i, {fields}"));
    let volume = |source: &str| with_spec(&format!("volumes: [{{name: v, {source}}}]"));
    for (text, why) in [
        (WEB.replace("kind: Pod", "kind: PodList"), "kind Pod"),
        (WEB.replace("{name: web}", "{name: Web}"), "metadata.name"),
        (WEB.replace("{name: web}", "{generateName: web}"), "metadata.name"),
        (WEB.replace("image: i, ", ""), "spec.containers[0].image: Required value"),
        (WEB[..WEB.find("  containers").unwrap()].to_owned(), "spec.containers: Required value"),
        (format!("{WEB}    env: [{{value: hunter2"), "line "),
        (container("env: [{name: A, value: 5}]"), "cannot unmarshal number"),
        (container("volumeMounts: [{name: v, mountPath: /v}]"), "volumeMounts[0].name: Not found"),
        (with_spec("restartPolicy: Foo"), "spec.restartPolicy: Unsupported value"),
        (with_spec("serviceAccountName: default"), "may not reference serviceaccounts"),
        (with_spec("imagePullSecrets: [{name: s}]"), "may not reference secrets"),
        (with_spec("resourceClaims: [{name: a, resourceClaimName: b}]"), "may not reference resourceclaims"),
        (container("envFrom: [{secretRef: {name: s}}]"), "may not reference secrets"),
        (
            container("env: [{name: A, valueFrom: {configMapKeyRef: {name: m, key: k, optional: true}}}]"),
            "may not reference configmaps",
        ),
        (volume("secret: {secretName: s}"), "may not reference secrets"),
        (volume("projected: {sources: [{configMap: {name: m}}]}"), "may not reference configmaps"),
        (
            volume("projected: {sources: [{serviceAccountToken: {path: t}}]}"),
            "serviceAccountToken: Forbidden",
        ),
        (volume("persistentVolumeClaim: {claimName: p}"), "may not reference persistentvolumeclaims"),
        (volume("csi: {driver: a.b}"), "may not reference csidrivers"),
    ] {
        let error = Manifest::parse(&text, "w1").map_or_else(Some, |manifest| manifest.unwrap().violation);
        assert!(
            error.as_ref().is_some_and(|error| error.contains(why) && !error.contains("hunter2")),
            "{text}: {error:?}"
        );
    }
}

#[test]
fn resources_have_the_form_that_the_api_server_keeps() {
    for (written, kept) in [
        ("", json!({})),
        (", resources: {limits: {}, requests: {}}", json!({})),
        (", resources: {requests: {cpu: 0.5}}", json!({"requests": {"cpu": "500m"}})),
        (", resources: {limits: {cpu: 1}}", json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}})),
    ] {
        let spec = spec_of(&WEB.replace(", resources: {limits: {cpu: 1}}", written));
        assert_eq!(spec["containers"][0]["resources"], kept, "{written}");
    }
}

#[test]
fn a_static_pod_has_the_defaults_of_its_mirror() {
    let text = with_spec("hostNetwork: true\n  resources: {limits: {memory: 1Gi}}\n  volumes: [{name: v}]");
    let spec = spec_of(&text.replace("image: i", "image: i, ports: [{containerPort: 80}]"));
    assert_eq!(spec["containers"][0]["ports"][0]["hostPort"], 80);
    assert_eq!(spec["resources"]["requests"], json!({"cpu": "1", "memory": "1Gi"}));
    assert_eq!(spec["volumes"], json!([{"name": "v", "emptyDir": {}}]));
}

#[test]
fn a_static_pod_tolerates_every_eviction() {
    let always = json!({"operator": "Exists", "effect": "NoExecute"});
    assert_eq!(spec_of(WEB)["tolerations"], json!([always]));
    let own = with_spec(
        "tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 5}, {operator: Exists}]",
    );
    assert_eq!(spec_of(&own)["tolerations"], json!([always, {"operator": "Exists"}]));
}
