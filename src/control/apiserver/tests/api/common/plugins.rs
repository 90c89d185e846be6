//! The small admission plugins, through the API.

use super::{Api, custom::done};
use serde_json::{Value, json};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

/// Creates a class and reads it back. The read returns only once the watch cache has the class.
async fn create_class(api: &Api, path: &str, class: &Value) {
    done(api, "POST", path, class).await;
    let one = format!("{path}/{}", class["metadata"]["name"].as_str().unwrap());
    assert_eq!(api.call("GET", &one, "", "").await.0, 200);
}

async fn forbidden(api: &Api, method: &str, path: &str, body: &Value, why: &str) {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let (code, text) = api.call(method, path, kind, &body.to_string()).await;
    assert!(code == 403 && text.contains(why), "{method} {path} {body}: {code} {text}");
}

/// A claim that is named after its storage class.
fn claim(class: &str) -> Value {
    json!({"metadata": {"name": class}, "spec": {"storageClassName": class, "volumeName": "v",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

pub async fn a_new_ingress_gets_the_default_class(api: Api) {
    let class = json!({"spec": {"controller": "example.com/web"},
        "metadata": {"name": "usual", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}}});
    create_class(&api, "/apis/networking.k8s.io/v1/ingressclasses", &class).await;
    let path = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    for (metadata, own, expect) in [
        (json!({"name": "a"}), None, Some("usual")),
        (json!({"name": "b"}), Some("mine"), Some("mine")),
        (json!({"name": "c", "annotations": {"kubernetes.io/ingress.class": "old"}}), None, None),
    ] {
        let ingress =
            json!({"metadata": metadata, "spec": {"ingressClassName": own, "rules": [{"host": "a.b"}]}});
        let made = done(&api, "POST", path, &ingress).await;
        assert_eq!(made["spec"]["ingressClassName"].as_str(), expect, "{made}");
    }
    let changed =
        done(&api, "PATCH", &format!("{path}/a"), &json!({"spec": {"ingressClassName": null}})).await;
    assert!(changed["spec"]["ingressClassName"].is_null(), "{changed}");
    api.stop().await;
}

pub async fn volumes_and_claims_are_protected(api: Api) {
    let volume = json!({"metadata": {"name": "x"},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/x"}}});
    let class = json!({"metadata": {"name": "x"}, "driverName": "a.io", "parameters": {"iops": "1"}});
    for (path, object, finalizer) in [
        ("/api/v1/persistentvolumes", volume, "kubernetes.io/pv-protection"),
        (CLAIMS, claim("x"), "kubernetes.io/pvc-protection"),
        ("/apis/storage.k8s.io/v1/volumeattributesclasses", class, "kubernetes.io/vac-protection"),
    ] {
        assert_eq!(done(&api, "POST", path, &object).await["metadata"]["finalizers"], json!([finalizer]));
        let one = format!("{path}/x");
        assert!(done(&api, "DELETE", &one, &json!({})).await["metadata"]["deletionTimestamp"].is_string());
        done(&api, "PATCH", &one, &json!({"metadata": {"finalizers": null}})).await;
        assert_eq!(api.call("GET", &one, "", "").await.0, 404, "{one}");
    }
    api.stop().await;
}

pub async fn a_claim_grows_if_its_class_allows(api: Api) {
    for (name, grows) in [("elastic", true), ("fixed", false)] {
        let class =
            json!({"metadata": {"name": name}, "provisioner": "a.io/b", "allowVolumeExpansion": grows});
        create_class(&api, "/apis/storage.k8s.io/v1/storageclasses", &class).await;
        done(&api, "POST", CLAIMS, &claim(name)).await;
        done(&api, "PATCH", &format!("{CLAIMS}/{name}/status"), &json!({"status": {"phase": "Bound"}})).await;
    }
    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    done(&api, "PATCH", &format!("{CLAIMS}/elastic"), &larger).await;
    forbidden(&api, "PATCH", &format!("{CLAIMS}/fixed"), &larger, "must support resize").await;
    api.stop().await;
}

/// Two servers on one store; `strict` has DenyServiceExternalIPs.
pub async fn no_new_external_ips(usual: Api, strict: Api) {
    let (path, why) = ("/api/v1/namespaces/default/services", "external IPs is denied");
    let service = |addresses: &[&str]| json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}], "externalIPs": addresses}});
    let (both, one) = (service(&["192.0.2.1", "192.0.2.2"]), format!("{path}/s"));
    forbidden(&strict, "POST", path, &both, why).await;
    done(&usual, "POST", path, &both).await;
    done(&strict, "PATCH", &one, &service(&["192.0.2.1"])).await;
    forbidden(&strict, "PATCH", &one, &both, why).await;
    usual.stop().await;
    strict.stop().await;
}

pub async fn a_pod_gets_the_overhead_of_its_runtime_class(api: Api) {
    let pods = "/api/v1/namespaces/default/pods";
    done(&api, "POST", "/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "robot"}}))
        .await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"runtimeClassName": "vm", "serviceAccountName": "robot",
        "containers": [{"name": "c", "image": "i"}]}});
    forbidden(&api, "POST", pods, &pod, r#"pod rejected: RuntimeClass \"vm\" not found"#).await;
    let class = json!({"metadata": {"name": "vm"}, "handler": "kata", "overhead": {"podFixed": {"cpu": "250m"}},
        "scheduling": {"nodeSelector": {"kvm": "yes"}}});
    create_class(&api, "/apis/node.k8s.io/v1/runtimeclasses", &class).await;
    let spec = &done(&api, "POST", pods, &pod).await["spec"];
    assert_eq!((&spec["overhead"], &spec["nodeSelector"]), (&json!({"cpu": "250m"}), &json!({"kvm": "yes"})));
    api.stop().await;
}
