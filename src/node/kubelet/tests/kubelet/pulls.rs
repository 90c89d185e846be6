//! Images that were pulled with a pod's credentials, with a runtime in memory.

use std::sync::Arc;

use kubelet::{
    ImageGc,
    pod::images::{Availability, ensure},
    runtime::cri,
};
use serde_json::json;

use crate::fake_runtime::{Fake, Fault};
use crate::support::{api::Api, context_at, pod};

#[tokio::test]
async fn a_private_image_is_only_for_pods_with_credentials() {
    let folder = tempfile::tempdir().unwrap();
    let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::with_images(&["r.io/preloaded:1"])));
    // Each call uses a new context, as after a kubelet restart.
    let get = async |image: &str, policy: &str, secret: &str| {
        let context = context_at(folder.path(), "", &[], runtime.clone(), &api);
        let pod = pod("p", json!({"containers": [], "imagePullSecrets": [{"name": secret}]}));
        match ensure(&context, &pod, "c", image, Some(policy), &cri::PodSandboxConfig::default()).await {
            Ok(Availability::Present(_)) => "present".to_owned(),
            Ok(Availability::Pulled(..)) => "pulled".to_owned(),
            Err(failure) => failure.reason,
        }
    };
    assert_eq!(get("r.io/private:1", "IfNotPresent", "registry").await, "pulled");
    assert_eq!(get("r.io/public:1", "IfNotPresent", "").await, "pulled");
    for image in ["r.io/private:1", "r.io/public:1", "r.io/preloaded:1"] {
        runtime.inject_fault(image, Fault::Fails);
    }
    for (image, policy, secret, expect) in [
        ("r.io/private:1", "IfNotPresent", "", "ErrImagePull"),
        ("r.io/private:1", "Never", "", "ErrImageNeverPull"),
        ("r.io/private:1", "Never", "registry", "present"),
        ("r.io/private:1", "IfNotPresent", "registry", "present"),
        ("r.io/public:1", "Never", "", "present"),
        ("r.io/preloaded:1", "Always", "", "ErrImagePull"),
        ("r.io/preloaded:1", "IfNotPresent", "", "present"),
    ] {
        assert_eq!(get(image, policy, secret).await, expect, "{image} {policy} {secret}");
    }
}

#[tokio::test]
async fn a_credential_provider_logs_the_node_in() {
    let folder = tempfile::tempdir().unwrap();
    let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::default()));
    let (version, file) = ("credentialprovider.kubelet.k8s.io/v1", folder.path().join("providers.json"));
    let auth = json!({"r.io": {"username": "robot", "password": "p"}});
    let answer = json!({"apiVersion": version, "kind": "CredentialProviderResponse", "cacheKeyType": "Registry", "auth": auth});
    let provider = |name: &str| json!({"name": name, "apiVersion": version, "matchImages": ["r.io"], "defaultCacheDuration": "1m", "args": [answer.to_string()]});
    let config =
        json!({"kind": "CredentialProviderConfig", "providers": [provider("false"), provider("echo")]});
    std::fs::write(&file, config.to_string()).unwrap();
    let flags = [
        format!("--image-credential-provider-config={}", file.display()),
        "--image-credential-provider-bin-dir=/bin".into(),
    ];
    let context = context_at(folder.path(), "", &flags, runtime.clone(), &api);
    for image in ["other.io/a:1", "r.io/a:1"] {
        ensure(
            &context,
            &pod("p", json!({"containers": []})),
            "c",
            image,
            None,
            &cri::PodSandboxConfig::default(),
        )
        .await
        .unwrap();
    }
    assert_eq!(runtime.calls(), ["pull_image other.io/a:1", "pull_image r.io/a:1", "login robot"]);
}

#[tokio::test]
async fn with_docker_only_pulled_images_are_collected() {
    let folder = tempfile::tempdir().unwrap();
    let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::with_images(&["r.io/built:1"])));
    let mut context = context_at(folder.path(), "imageMinimumGCAge: 1ns", &[], runtime, &api);
    Arc::get_mut(&mut context).unwrap().host.runtime = "docker".into();
    let (pod, sandbox) = (pod("p", json!({"containers": []})), cri::PodSandboxConfig::default());
    ensure(&context, &pod, "c", "r.io/pulled:1", None, &sandbox).await.unwrap();
    // An image's age counts from the first pass.
    let collector = ImageGc::new(context.clone());
    collector.remove_unused().await.unwrap();
    collector.remove_unused().await.unwrap();
    let left = context.runtime.list_images().await.unwrap();
    assert_eq!(left.into_iter().flat_map(|image| image.repo_tags).collect::<Vec<_>>(), ["r.io/built:1"]);
}

#[tokio::test]
async fn a_pull_without_its_secret_waits_for_the_api_server() {
    let folder = tempfile::tempdir().unwrap();
    let (api, runtime) = (Arc::new(Api::default()), Arc::new(Fake::default()));
    let context = context_at(folder.path(), "", &[], runtime.clone(), &api);
    let pod = pod("p", json!({"containers": [], "imagePullSecrets": [{"name": "registry"}]}));
    runtime.inject_fault("r.io/private:1", Fault::Fails);
    for (outage, is_outage) in [(2, true), (0, false)] {
        *api.outage.lock() = outage;
        let pulled =
            ensure(&context, &pod, "c", "r.io/private:1", None, &cri::PodSandboxConfig::default()).await;
        assert_eq!((pulled.err().unwrap().is_outage, *api.outage.lock()), (is_outage, 0));
    }
}
