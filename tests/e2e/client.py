"""Exercises Kubernetes' official Python client against the cluster that KUBECONFIG names."""

import faulthandler

from kubernetes import client, config, dynamic, watch
from kubernetes.stream import portforward, stream

LABELS = {"app": "python"}


def deployment():
    container = client.V1Container(
        name="web", image="demo.local/web:1", ports=[client.V1ContainerPort(container_port=8080)]
    )
    template = client.V1PodTemplateSpec(
        metadata=client.V1ObjectMeta(labels=LABELS),
        spec=client.V1PodSpec(containers=[container], termination_grace_period_seconds=1),
    )
    selector = client.V1LabelSelector(match_labels=LABELS)
    return client.V1Deployment(
        metadata=client.V1ObjectMeta(name="python"),
        spec=client.V1DeploymentSpec(replicas=2, selector=selector, template=template),
    )


def ready_pods(core):
    """Watches until both pods are ready."""
    ready = set()
    events = watch.Watch().stream(core.list_namespaced_pod, "default", label_selector="app=python", timeout_seconds=60)
    for event in events:
        pod = event["object"]
        conditions = {c.type: c.status for c in pod.status.conditions or []}
        if conditions.get("Ready") == "True":
            ready.add(pod.metadata.name)
        if len(ready) == 2:
            return sorted(ready)
    raise AssertionError(f"only {ready} are ready after a minute")


def inside(core, pod):
    """Tests exec, two ports forwarded over one WebSocket, and logs."""
    words = ["sh", "-c", "echo this is $((6*7)); echo hello >/proc/1/fd/1"]
    said = stream(core.connect_get_namespaced_pod_exec, pod, "default", command=words, stdout=True, stderr=True)
    assert said == "this is 42\n", said
    # httpd listens before it goes to the background.
    words = ["sh", "-c", "mkdir /second && echo second >/second/index.html && httpd -p 8081 -h /second && echo up"]
    said = stream(core.connect_get_namespaced_pod_exec, pod, "default", command=words, stdout=True, stderr=True)
    assert said == "up\n", said
    forwarded = portforward(core.connect_get_namespaced_pod_portforward, pod, "default", ports="8080,8081")
    pages = {8080: f"web:1 {pod}\n", 8081: "second\n"}
    # Do not wait for a port's end of stream: the library reports none if its reply to the WebSocket close fails.
    for port in pages:
        forwarded.socket(port).sendall(b"GET / HTTP/1.0\r\n\r\n")
    for port, page in pages.items():
        with forwarded.socket(port).makefile("rb") as reader:
            assert page.encode() in reader, f"port {port} did not send the line {page!r}"
    log = core.read_namespaced_pod_log(pod, "default")
    assert log.endswith("hello\n"), log


def applied(api):
    """Two field managers apply one ConfigMap; different values for one field conflict."""
    maps = dynamic.DynamicClient(api).resources.get(api_version="v1", kind="ConfigMap")

    def apply(manager, data, force=False):
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "python"}, "data": data}
        return maps.server_side_apply(body=body, namespace="default", field_manager=manager, force_conflicts=force)

    apply("one", {"a": "1"})
    assert apply("two", {"b": "2"}).data.to_dict() == {"a": "1", "b": "2"}
    try:
        apply("two", {"a": "2"})
        raise AssertionError("a conflict was expected")
    except dynamic.exceptions.ConflictError as conflict:
        assert 'conflict with \\"one\\"' in conflict.body, conflict.body
    assert apply("two", {"a": "2"}, force=True).data.to_dict() == {"a": "2"}
    maps.delete(name="python", namespace="default")


def main():
    # The library's streams have no timeout.
    faulthandler.dump_traceback_later(180, exit=True)
    api = config.new_client_from_config()
    core, apps = client.CoreV1Api(api), client.AppsV1Api(api)
    apps.create_namespaced_deployment("default", deployment())
    pods = ready_pods(core)
    inside(core, pods[0])
    first = core.list_namespaced_pod("default", label_selector="app=python", limit=1)
    rest = core.list_namespaced_pod("default", label_selector="app=python", _continue=first.metadata._continue)
    assert [p.metadata.name for p in first.items + rest.items] == pods
    apps.patch_namespaced_deployment_scale("python", "default", {"spec": {"replicas": 1}})
    assert apps.read_namespaced_deployment_scale("python", "default").spec.replicas == 1
    applied(api)
    apps.delete_namespaced_deployment("python", "default", propagation_policy="Foreground")


if __name__ == "__main__":
    main()
