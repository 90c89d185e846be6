//! Built-in objects are normalized to the canonical form of Kubernetes' types, whatever form the client sent.

use super::{Api, call};
use apiserver::store::{Kv, Op, Txn};
use serde_json::{Value, json};
use std::sync::Arc;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const CORE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

async fn send(api: &Api, method: &str, path: &str, content_type: &str, body: &Value) -> (u16, Value) {
    let (code, text) = api.call(method, path, content_type, &body.to_string()).await;
    (code, serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}")))
}

/// Creates an object and returns the response.
async fn made(api: &Api, path: &str, object: Value) -> Value {
    let (code, made) = send(api, "POST", path, JSON, &object).await;
    assert_eq!(code, 201, "{made}");
    made
}

fn deployment(name: &str, pod: Value) -> Value {
    let mut spec = json!({"containers": [{"name": "c", "image": "i:1"}]});
    spec.as_object_mut().unwrap().extend(pod.as_object().unwrap().clone());
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": spec}}})
}

/// Generation and resourceVersion.
fn versions(object: &Value) -> (Value, Value) {
    (object["metadata"]["generation"].clone(), object["metadata"]["resourceVersion"].clone())
}

pub async fn null_has_the_form_of_its_place(api: Api) {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "labels": {"a": null}},
        "spec": {"selector": {"b": null}, "ports": [{"port": 80}]}});
    let made = made(&api, &format!("{CORE}/services"), service).await;
    assert_eq!(
        (&made["metadata"]["labels"], &made["spec"]["selector"]),
        (&json!({"a": ""}), &json!({"b": ""}))
    );
    // Kubernetes accepts a condition without a time.
    for time in [json!({}), json!({"lastTransitionTime": null})] {
        let mut condition = json!({"type": "A", "status": "True", "reason": "R", "message": "m"});
        condition.as_object_mut().unwrap().extend(time.as_object().unwrap().clone());
        let patch = json!({"status": {"conditions": [condition]}});
        let (code, patched) = send(&api, "PATCH", &format!("{CORE}/services/s/status"), MERGE, &patch).await;
        assert_eq!(code, 200, "{patched}");
        assert_eq!(patched["status"]["conditions"][0]["lastTransitionTime"], Value::Null);
    }
    api.stop().await;
}

pub async fn empty_is_no_change(api: Api) {
    let empties = json!({"nodeSelector": {}, "tolerations": [], "volumes": [], "imagePullSecrets": null,
        "hostNetwork": false, "nodeName": "", "containers": [{"name": "c", "image": "i:1", "env": [], "command": [],
            "resources": {"limits": {}, "requests": null}}]});
    let made = made(&api, DEPLOYMENTS, deployment("web", json!({}))).await;
    let path = format!("{DEPLOYMENTS}/web");
    let (code, same) = send(&api, "PUT", &path, JSON, &deployment("web", empties.clone())).await;
    assert_eq!((code, versions(&same)), (200, versions(&made)), "{same}");
    let patch = json!({"metadata": {"labels": {}}, "spec": {"template": {"spec": empties}}});
    for kind in [MERGE, STRATEGIC] {
        let (code, same) = send(&api, "PATCH", &path, kind, &patch).await;
        assert_eq!((code, versions(&same)), (200, versions(&made)), "{kind}: {same}");
    }
    let template = &made["spec"]["template"]["spec"];
    assert_eq!(template["containers"][0]["resources"], json!({}));
    assert!(["tolerations", "nodeSelector", "volumes"].iter().all(|field| template.get(field).is_none()));
    api.stop().await;
}

pub async fn what_is_not_set_has_its_default(api: Api) {
    let check = async |path: &str, object: Value, expect: &[(&str, Value)]| {
        let made = made(&api, path, object).await;
        for (pointer, value) in expect {
            assert_eq!(made.pointer(pointer), Some(value), "{pointer} of {made}");
        }
    };
    check(
        &format!("{CORE}/services"),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"type": "",
            "sessionAffinity": "", "ports": [{"port": 80, "protocol": "", "targetPort": 0, "nodePort": 0}]}}),
        &[
            ("/spec/type", json!("ClusterIP")),
            ("/spec/sessionAffinity", json!("None")),
            ("/spec/ports/0", json!({"port": 80, "protocol": "TCP", "targetPort": 80})),
        ],
    )
    .await;
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    check(&format!("{CORE}/serviceaccounts"), account, &[]).await;
    check(
        &format!("{CORE}/pods"),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"restartPolicy": "",
            "dnsPolicy": "", "schedulerName": "", "terminationGracePeriodSeconds": 0, "serviceAccountName": "",
            "automountServiceAccountToken": false,
            "volumes": [{"name": "h", "hostPath": {"path": "/x", "type": ""}}],
            "containers": [{"name": "c", "image": "i", "terminationMessagePolicy": "", "readinessProbe":
                {"tcpSocket": {"port": 1}, "successThreshold": 0, "periodSeconds": 0}}]}}),
        &[
            ("/spec/restartPolicy", json!("Always")),
            ("/spec/dnsPolicy", json!("ClusterFirst")),
            ("/spec/schedulerName", json!("default-scheduler")),
            ("/spec/terminationGracePeriodSeconds", json!(0)),
            ("/spec/automountServiceAccountToken", json!(false)),
            ("/spec/volumes/0/hostPath", json!({"path": "/x", "type": ""})),
            ("/spec/containers/0/terminationMessagePolicy", json!("File")),
            ("/spec/containers/0/readinessProbe/successThreshold", json!(1)),
            ("/spec/containers/0/readinessProbe/periodSeconds", json!(10)),
        ],
    )
    .await;
    let mut web = deployment("web", json!({}));
    web["spec"]["strategy"] = json!({"type": "", "rollingUpdate": {"maxUnavailable": 0}});
    let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": "25%"}});
    check(DEPLOYMENTS, web, &[("/spec/strategy", rolling)]).await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "type": ""});
    check(&format!("{CORE}/secrets"), secret, &[("/type", json!("Opaque"))]).await;
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "c"}, "spec":
        {"storageClassName": "", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let class = [("/spec/storageClassName", json!(""))];
    check(&format!("{CORE}/persistentvolumeclaims"), claim, &class).await;
    let template = deployment("x", json!({"restartPolicy": "Never"}))["spec"]["template"].clone();
    check(
        "/apis/batch/v1/namespaces/default/cronjobs",
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "c"}, "spec": {"schedule": "@daily",
            "concurrencyPolicy": "", "jobTemplate": {"spec": {"template": template}}}}),
        &[("/spec/concurrencyPolicy", json!("Allow"))],
    )
    .await;
    let mut set = deployment("web", json!({}));
    set["kind"] = json!("StatefulSet");
    set["spec"]["updateStrategy"] = json!({"type": ""});
    let strategy = [("/spec/updateStrategy/type", json!("RollingUpdate")), ("/spec/serviceName", json!(""))];
    check("/apis/apps/v1/namespaces/default/statefulsets", set, &strategy).await;
    api.stop().await;
}

pub async fn what_cannot_be_empty_is_missed(api: Api) {
    let (code, refusal) = send(
        &api,
        "POST",
        DEPLOYMENTS,
        JSON,
        &json!({"metadata": {"name": "x"}, "spec":
        {"selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}}}}}),
    )
    .await;
    let text = refusal["message"].as_str().unwrap_or_default();
    assert!(code == 422 && text.contains("spec.template.spec.containers: Required value"), "{refusal}");
    api.stop().await;
}

pub async fn amounts_and_bytes_are_written_as_kubernetes_does(api: Api) {
    let resources =
        json!({"limits": {"cpu": "1.5", "memory": "1.6Gi"}, "requests": {"cpu": 0.0001, "memory": "1000M"}});
    let pod = json!({"containers": [{"name": "c", "image": "i", "resources": resources}]});
    let request = http::Request::post(DEPLOYMENTS).header("content-type", JSON);
    let body = deployment("web", pod).to_string().into_bytes();
    let answer = super::send(&api.admin, request.body(kube::client::Body::from(body)).unwrap()).await;
    let warnings: Vec<_> = answer.headers().get_all("warning").iter().map(|w| w.to_str().unwrap()).collect();
    let warning = "299 - \"spec.template.spec.containers[0].resources.limits[memory]: fractional byte value \
                   \\\"1717986918400m\\\" is invalid, must be an integer\"";
    assert_eq!(warnings, [warning]);
    let made: Value = serde_json::from_slice(answer.body()).unwrap();
    let expect = json!({"limits": {"cpu": "1500m", "memory": "1717986918400m"}, "requests": {"cpu": "1m", "memory": "1G"}});
    assert_eq!(made.pointer("/spec/template/spec/containers/0/resources"), Some(&expect));

    let secrets = format!("{CORE}/secrets");
    let secret = |data: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"a": data}});
    let wrapped = self::made(&api, &secrets, secret("YWJj\nZA==\n")).await;
    assert_eq!(wrapped["data"]["a"], "YWJjZA==");
    let patch = json!({"data": {"a": "eHl6\r\neA==", "b": null}});
    let (_, patched) = send(&api, "PATCH", &format!("{secrets}/s"), STRATEGIC, &patch).await;
    assert_eq!(patched["data"], json!({"a": "eHl6eA=="}));
    let (code, refusal) = send(&api, "POST", &secrets, JSON, &secret("billy")).await;
    let text = refusal["message"].as_str().unwrap_or_default();
    assert!(code == 400 && text.ends_with("illegal base64 data at input byte 4"), "{refusal}");
    api.stop().await;
}

pub async fn objects_begin_with_their_type(api: Api) {
    let maps = format!("{CORE}/configmaps");
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"kind": "x"}});
    let begins = "{\"kind\":\"ConfigMap\",\"apiVersion\":\"v1\",\"metadata\":{";
    let (_, created) = api.call("POST", &maps, JSON, &map.to_string()).await;
    let (_, read) = api.call("GET", &format!("{maps}/m"), JSON, "").await;
    assert_eq!(created, read);
    let (_, missing) = api.call("GET", &format!("{maps}/x"), JSON, "").await;
    for (text, begins) in
        [(created, begins), (read, begins), (missing, "{\"kind\":\"Status\",\"apiVersion\":\"v1\",")]
    {
        assert!(text.starts_with(begins) && text.ends_with("}\n"), "{text}");
    }
    // List items have no `kind` and `apiVersion`: the list's kind implies them.
    for accept in ["application/json", "application/yaml"] {
        let (_, text) = call(
            &api.admin,
            "GET",
            &format!("{maps}?fieldSelector=metadata.name=m"),
            &[("accept", accept)],
            "",
        )
        .await;
        let list: Value = serde_saphyr::from_str(&text).unwrap();
        let item = list["items"][0].as_object().unwrap();
        assert_eq!(item.keys().collect::<Vec<_>>(), ["data", "metadata"], "{text}");
    }
    api.stop().await;
}

/// A default that was introduced after a pod was stored is no forbidden change of its spec.
pub async fn a_pod_stored_without_a_default(kv: Arc<dyn Kv>) {
    let api = Api::start(kv.clone(), &[]).await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let spec = json!({"containers": [{"name": "c", "image": "i:1"}], "serviceAccountName": "default",
        "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": spec,
        "metadata": {"name": "old", "namespace": "default", "uid": "u"}});
    let put =
        Op::Put { key: "/registry/pods/default/old".to_owned(), value: pod.to_string().into(), lease: 0 };
    assert!(kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap().succeeded);
    for (change, expect) in [(json!({"hostname": "a"}), 422), (json!({"activeDeadlineSeconds": 1}), 200)] {
        let (code, pod) =
            send(&api, "PATCH", &format!("{CORE}/pods/old"), MERGE, &json!({"spec": change})).await;
        assert_eq!(code, expect, "{pod}");
    }
    api.stop().await;
}

/// Objects that are stored in another form are served in canonical form. A no-op
/// update does not rewrite them.
pub async fn other_forms_in_the_store(kv: Arc<dyn Kv>) {
    let api = Api::start(kv.clone(), &[]).await;
    let made = made(&api, DEPLOYMENTS, deployment("web", json!({}))).await;
    let mut other = made.clone();
    other["metadata"]["name"] = json!("old");
    other["metadata"]["labels"] = json!({"a": null});
    other["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    other["spec"]["template"]["spec"]["tolerations"] = json!([]);
    other["spec"]["template"]["spec"]["containers"][0].as_object_mut().unwrap().remove("resources");
    let key = "/registry/deployments/default/old".to_owned();
    let put = Op::Put { key, value: other.to_string().into(), lease: 0 };
    assert!(kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap().succeeded);
    let path = format!("{DEPLOYMENTS}/old");
    let (code, read) = send(&api, "GET", &path, JSON, &Value::Null).await;
    assert_eq!((code, &read["spec"]), (200, &made["spec"]), "{read}");
    assert_eq!(read["metadata"]["labels"], json!({"a": ""}));
    let patch = json!({"metadata": {"labels": {"b": "c"}}});
    let (_, patched) = send(&api, "PATCH", &path, MERGE, &patch).await;
    assert_eq!(patched["metadata"]["generation"], 1, "{patched}");
    api.stop().await;
}
