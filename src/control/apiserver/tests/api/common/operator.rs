//! A Kubernetes operator's use of the API through kube-rs, with its types and runtime: apply, reconcile, hold
//! a Lease.

use super::{
    Api,
    custom::{done, until},
};
use futures::StreamExt;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Secret},
};
use kube::{
    Resource, ResourceExt,
    api::{Patch, PatchParams, PostParams},
    runtime::{Controller, controller::Action, watcher},
};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

fn map(value: &str) -> Patch<Value> {
    Patch::Apply(
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": value}}),
    )
}

pub async fn kube_rs_applies_and_meets_a_conflict(api: Api) {
    let maps = kube::Api::<ConfigMap>::namespaced(api.admin.clone(), "default");
    maps.patch("m", &PatchParams::apply("one"), &map("1")).await.unwrap();
    let error = maps.patch("m", &PatchParams::apply("two"), &map("2")).await.unwrap_err();
    let kube::Error::Api(status) = &error else { panic!("{error}") };
    assert!(status.is_conflict(), "{status:?}");
    let cause = &status.details.as_ref().unwrap().causes[0];
    assert_eq!((cause.reason.as_str(), cause.field.as_str()), ("FieldManagerConflict", ".data.a"));
    let forced = maps.patch("m", &PatchParams::apply("two").force(), &map("2")).await.unwrap();
    assert_eq!(forced.data.unwrap()["a"], "2");
    api.stop().await;
}

/// Maintains a Secret whose labels are the data of a ConfigMap.
async fn reconcile(map: Arc<ConfigMap>, secrets: Arc<kube::Api<Secret>>) -> kube::Result<Action> {
    let (name, owner) = (map.name_any(), map.controller_owner_ref(&()));
    let secret = json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": name, "labels": map.data, "ownerReferences": [owner]}});
    secrets.patch(&name, &PatchParams::apply("operator"), &Patch::Apply(secret)).await?;
    Ok(Action::await_change())
}

pub async fn a_kube_rs_controller_reconciles(api: Api) {
    let maps = kube::Api::<ConfigMap>::namespaced(api.admin.clone(), "default");
    let secrets = kube::Api::<Secret>::namespaced(api.admin.clone(), "default");
    // ConfigMaps come by a streaming list. Secrets come by list and watch.
    let controller = Controller::new(maps.clone(), watcher::Config::default().streaming_lists())
        .owns(secrets.clone(), watcher::Config::default())
        .run(reconcile, |_, _, _| Action::requeue(Duration::from_millis(50)), Arc::new(secrets));
    let running = tokio::spawn(controller.for_each(|_| std::future::ready(())));
    let path = "/api/v1/namespaces/default/secrets/m";
    for value in ["1", "2"] {
        maps.patch("m", &PatchParams::apply("user"), &map(value)).await.unwrap();
        until(&api, path, |_, secret| secret["metadata"]["labels"]["a"] == value).await;
    }
    done(&api, "PATCH", path, &json!({"metadata": {"labels": null}})).await;
    until(&api, path, |_, secret| secret["metadata"]["labels"]["a"] == "2").await;
    running.abort();
    api.stop().await;
}

pub async fn one_kube_rs_candidate_gets_a_lease(api: Api) {
    let leases = kube::Api::<Lease>::namespaced(api.admin.clone(), "default");
    let lease = |holder: &str, transitions: i32, version: Option<String>| -> Lease {
        let spec = json!({"holderIdentity": holder, "leaseTransitions": transitions, "leaseDurationSeconds": 15,
            "renewTime": "2026-01-01T00:00:00.123456Z"});
        serde_json::from_value(json!({"metadata": {"name": "l", "resourceVersion": version}, "spec": spec}))
            .unwrap()
    };
    let params = PostParams::default();
    let held = leases.create(&params, &lease("a", 0, None)).await.unwrap();
    let error = leases.create(&params, &lease("b", 0, None)).await.unwrap_err();
    assert!(matches!(&error, kube::Error::Api(status) if status.is_already_exists()), "{error}");
    let [winner, loser] = ["b", "c"].map(|holder| lease(holder, 1, held.resource_version()));
    leases.replace("l", &params, &winner).await.unwrap();
    let error = leases.replace("l", &params, &loser).await.unwrap_err();
    assert!(matches!(&error, kube::Error::Api(status) if status.is_conflict()), "{error}");
    assert_eq!(leases.get("l").await.unwrap().spec, winner.spec);
    api.stop().await;
}
