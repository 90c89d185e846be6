//! The life of a pod on a real containerd: start, probes, logs, metrics, restart, adoption and deletion.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kubelet::{Driver, context::Context, manager::Manager, pod::cri_config::container};
use serde_json::json;

use crate::fake_runtime::Fake;
use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, context_at, events::Events, machine::Machine, output, until,
    until_runtime_is_ready,
};

fn web() -> Pod {
    serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web", "namespace": "default", "uid": "11111111-2222-3333-4444-555555555555", "labels": {"app": "web"}},
        "spec": {
            "nodeName": "t1", "terminationGracePeriodSeconds": 5,
            "initContainers": [{"name": "setup", "image": "test.local/box:1", "command": ["sh", "-c", "echo ready > /work/state"],
                "volumeMounts": [{"name": "work", "mountPath": "/work"}]}],
            "containers": [{
                "name": "web", "image": "test.local/box:1",
                "command": ["sh", "-c", "echo started $(GREETING); trap 'exit 0' TERM; while true; do sleep 0.1; done"],
                "env": [{"name": "GREETING", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "greeting"}}}],
                "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "64Mi"}},
                "readinessProbe": {"exec": {"command": ["cat", "/work/state"]}, "periodSeconds": 1},
                "lifecycle": {"preStop": {"exec": {"command": ["true"]}}},
                "volumeMounts": [
                    {"name": "work", "mountPath": "/work"},
                    {"name": "work", "mountPath": "/part", "subPath": "inner/part"},
                    {"name": "token", "mountPath": "/token"}]}],
            "volumes": [
                {"name": "work", "emptyDir": {}},
                {"name": "token", "projected": {"sources": [
                    {"serviceAccountToken": {"path": "token"}},
                    {"secret": {"name": "keys"}},
                    {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}}]
        }
    }))
    .unwrap()
}

fn container(api: &Api) -> Option<k8s_openapi::api::core::v1::ContainerStatus> {
    api.pod("web")?.status?.container_statuses?.into_iter().next()
}

fn is_ready(api: &Api) -> bool {
    container(api).is_some_and(|one| one.ready)
}

fn id(api: &Api) -> String {
    container(api).and_then(|one| one.container_id).unwrap_or_default().replace("containerd://", "")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn pod_lifecycle_on_containerd() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    assert_eq!(context.runtime.cgroup_driver().await.unwrap(), Some(Driver::Cgroupfs));

    let kubelet = Kubelet::start(&context, vec![api.put(web())]);
    until("pod Running and Ready", TIMEOUT, || is_ready(&api)).await;
    let status = api.pod("web").unwrap().status.unwrap();
    assert_eq!(status.phase.as_deref(), Some("Running"));
    assert!(status.pod_ip.as_deref().is_some_and(|ip| ip.starts_with("10.244.9.")), "{status:?}");
    let first = id(&api);
    check_exec(&context, &first).await;
    check_log(&context, &api).await;
    check_metrics(&context, &kubelet.manager).await;

    machine.kill_container(&first);
    until("killed container is back and ready", TIMEOUT, || {
        container(&api).is_some_and(|one| one.restart_count == 1 && one.ready)
    })
    .await;
    let second = id(&api);

    kubelet.stop().await;
    let kubelet = Kubelet::start(&context, vec![api.pod("web").unwrap()]);
    until("adopted by a new kubelet", TIMEOUT, || {
        kubelet.manager.find("default", "web").is_some_and(|found| found.view.newest("web").is_some())
    })
    .await;
    assert_eq!((id(&api), container(&api).map(|one| one.restart_count)), (second, Some(1)));
    assert!(is_ready(&api), "adoption must not take readiness away");

    kubelet.delete(&context, &api, "web").await;
    assert!(context.runtime.list_containers(None).await.unwrap().is_empty());
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn readiness_is_noticed_between_periods_without_events() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let mut context = context(&machine, &api);
    let events = Events::of(&mut context).await;
    until_runtime_is_ready(&context).await;
    let pod = json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "11111111-2222-3333-4444-666666666666"},
        "spec": {"nodeName": "t1", "terminationGracePeriodSeconds": 0, "containers": [{
            "name": "web", "image": "test.local/box:1", "command": ["sleep", "1000"],
            "readinessProbe": {"exec": {"command": ["sh", "-c", "printf x >>/runs; grep xxxx /runs"]}, "periodSeconds": 600}}]}
    });
    let kubelet = Kubelet::start(&context, vec![api.put(serde_json::from_value(pod).unwrap())]);
    until("the fourth probe has made the pod ready", TIMEOUT, || is_ready(&api)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(output(&context, &id(&api), &["cat", "/runs"]).await, "xxxx");
    assert_eq!(events.warnings("Unhealthy").len(), 1, "only the regular probe has an Event");
    kubelet.delete(&context, &api, "web").await;
    kubelet.stop().await;
}

async fn check_exec(context: &Context, id: &str) {
    for (command, expect) in [
        (&["cat", "/work/state"][..], "ready"),
        (&["cat", "/token/token"], "a-token"),
        (&["cat", "/token/password"], "sesame"),
        (&["cat", "/token/labels"], "app=\"web\""),
        (&["hostname"], "web"),
        (&["sh", "-c", "echo $GREETING"], "hello from the map"),
        (&["sh", "-c", "echo x > /part/file; cat /work/inner/part/file"], "x"),
        (&["sh", "-c", "grep -c web /etc/hosts"], "1"),
        (&["sh", "-c", "grep nameserver /etc/resolv.conf"], "nameserver 10.96.0.10"),
    ] {
        assert_eq!(output(context, id, command).await, expect, "{command:?}");
    }
}

async fn check_log(context: &Context, api: &Api) {
    let pod = api.pod("web").unwrap();
    let path = kubelet::manager::log_path(context, &pod, "web", 0);
    let (send, mut receive) = tokio::sync::mpsc::channel(8);
    let options = kubelet::logs::Options::default();
    kubelet::logs::read(path, options, send, async || false).await.unwrap();
    assert_eq!(receive.recv().await.unwrap(), "started hello from the map\n");
}

/// Only the running container has metrics; the init container has exited.
async fn check_metrics(context: &Context, manager: &Manager) {
    let resource = kubelet::resource_metrics(context, manager).await;
    let containers = kubelet::container_metrics(context, manager).await.unwrap();
    for (page, sample) in [
        (&resource, "node_cpu_usage_seconds_total "),
        (&resource, "node_memory_working_set_bytes "),
        (
            &resource,
            "container_cpu_usage_seconds_total{container=\"web\",namespace=\"default\",pod=\"web\"} ",
        ),
        (&resource, "container_memory_working_set_bytes{container=\"web\","),
        (&resource, "container_start_time_seconds{container=\"web\","),
        (&resource, "resource_scrape_error 0"),
        (&containers, "container_memory_rss{container=\"web\","),
        (&containers, "container_network_receive_bytes_total{id="),
    ] {
        assert!(page.lines().any(|line| line.starts_with(sample)), "{sample} is not in\n{page}");
    }
    assert!(!resource.contains("setup") && containers.contains("image=\"test.local/box:1\""), "{containers}");
}

#[tokio::test]
async fn selinux_options_and_masked_paths_are_in_the_cri_config() {
    let folder = tempfile::tempdir().unwrap();
    let context =
        context_at(folder.path(), "", &[], Arc::new(Fake::with_images(&[])), &Arc::new(Api::default()));
    let parts = container::ConfigInputs {
        restarts: 0,
        image: &Default::default(),
        variables: &Vec::new(),
        volumes: &[],
        volume_images: &Default::default(),
        hosts_file: folder.path().join("hosts"),
        message_file: folder.path().join("message"),
        recursive_read_only: false,
        target: None,
    };
    for (own, level, masked) in [
        (json!({}), "s0:c1", true),
        (json!({"seLinuxOptions": {"level": "s0:c2"}}), "s0:c2", true),
        (json!({"procMount": "Unmasked"}), "s0:c1", false),
        (json!({"privileged": true}), "s0:c1", true),
    ] {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {
            "securityContext": {"seLinuxOptions": {"level": "s0:c1"}},
            "containers": [{"name": "c", "image": "i", "securityContext": own}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let config = container::config(&context, &pod, &pod.spec.as_ref().unwrap().containers[0], &parts);
        let security = config.await.unwrap().linux.unwrap().security_context.unwrap();
        for path in ["/proc/kcore", "/sys/firmware", "/sys/devices/virtual/powercap"] {
            assert_eq!(security.masked_paths.iter().any(|one| one == path), masked, "{path} {own}");
        }
        assert_eq!(
            security.run_as_user.map(|user| user.value),
            Some(0),
            "an image without a user runs as root"
        );
        assert_eq!(security.selinux_options.unwrap().level, level, "{own}");
    }
}
