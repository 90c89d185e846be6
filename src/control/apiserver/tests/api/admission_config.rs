//! `--admission-control-config-file`, with the settings of a hardening guide.

use crate::common::{Api, custom::done};
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::{fs, path::Path, sync::Arc};

const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n";
const POD_SECURITY: &str = "- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline, enforce-version: latest}
    exemptions: {usernames: [], runtimeClasses: [], namespaces: [kube-system]}
";
const RATE_LIMIT: &str = "apiVersion: eventratelimit.admission.k8s.io/v1alpha1
kind: Configuration
limits: [{type: Namespace, qps: 1, burst: 2}]
";

fn flag(folder: &Path, plugins: &str) -> String {
    let file = folder.join("admission.yaml");
    // As a Windows editor saves it.
    fs::write(&file, format!("\u{feff}{HEAD}{plugins}").replace('\n', "\r\n")).unwrap();
    format!("--admission-control-config-file={}", file.display())
}

async fn create(api: &Api, namespace: &str, plural: &str, mut object: Value) -> (u16, String) {
    object["metadata"] = json!({"generateName": "x-"});
    api.call(
        "POST",
        &format!("/api/v1/namespaces/{namespace}/{plural}"),
        "application/json",
        &object.to_string(),
    )
    .await
}

#[tokio::test]
async fn plugins_take_their_settings() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("events.yaml"), RATE_LIMIT).unwrap();
    let file = flag(folder.path(), &format!("{POD_SECURITY}- {{name: EventRateLimit, path: events.yaml}}"));
    let plugins = ["--enable-admission-plugins=EventRateLimit", "--disable-admission-plugins=ServiceAccount"];
    let api = Api::start(Arc::new(Memory::new()), &[&file, plugins[0], plugins[1]]).await;

    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    done(&api, "POST", "/api/v1/namespaces", &json!({"metadata": {"name": "open", "labels": labels}})).await;
    let pod = json!({"spec": {"hostPID": true, "containers": [{"name": "a", "image": "b"}]}});
    let (code, text) = create(&api, "default", "pods", pod.clone()).await;
    assert!(code == 403 && text.contains("violates PodSecurity \\\"baseline:latest"), "{text}");
    for namespace in ["kube-system", "open"] {
        assert_eq!(create(&api, namespace, "pods", pod.clone()).await.0, 201, "{namespace}");
    }

    let event = async |namespace: &str| {
        create(&api, namespace, "events", json!({"involvedObject": {"namespace": namespace}})).await
    };
    let answers = futures::future::join_all(["open"; 40].map(event)).await;
    let count = |code: u16| answers.iter().filter(|answer| answer.0 == code).count();
    assert!(count(201) >= 2 && count(429) > 0 && count(201) + count(429) == 40, "{answers:?}");
    assert_eq!(event("default").await.0, 201);
    api.stop().await;
}

#[tokio::test]
async fn a_setting_that_would_have_no_effect_stops_the_start() {
    for (plugins, expect) in [
        (
            POD_SECURITY.replace("baseline", "strict"),
            "defaults.enforce must be privileged, baseline or restricted",
        ),
        (POD_SECURITY.replace("enforce:", "enforced:"), "unknown field `defaults.enforced`"),
        (POD_SECURITY.repeat(2), "the plugin is listed twice"),
        (
            "- {name: ImagePolicyWebhook, path: a.yaml}".into(),
            "plugin \"ImagePolicyWebhook\": only PodSecurity and",
        ),
        ("- {name: EventRateLimit, path: /absent.yaml}".into(), "cannot read /absent.yaml"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let found = Api::refusal(Arc::new(Memory::new()), &[&flag(folder.path(), &plugins)]).await;
        assert!(found.contains(expect), "{found}");
    }
}
