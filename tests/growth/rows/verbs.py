"""Verbs, formats, tables, patches and watches."""

import json
from contextlib import closing
from http.client import HTTPResponse
from urllib.parse import quote

from cluster import MERGE_PATCH, Json
from objects import CONFIGMAPS, DEPLOYMENTS, EVENTS, IMAGE, LABELS, PODS, SECRETS, SELECTOR, configmaps, pod, releases
from trial import Row, Trial, expect, expect_names

APPLY = "application/apply-patch+yaml"
OURS = "labelSelector=app=web"
REPEATS = 10


def create(trial: Trial) -> None:
    """N ConfigMaps are created."""
    with trial.measured():
        configmaps(trial)
    trial.until(CONFIGMAPS, trial.count, query=OURS)


def get(trial: Trial) -> None:
    """Each of N ConfigMaps is read."""
    names = configmaps(trial)
    with trial.measured():
        expect_names([trial.call("GET", f"{CONFIGMAPS}/{name}") for name in names], names)


def update(trial: Trial) -> None:
    """Each of N ConfigMaps is replaced."""
    names = configmaps(trial)
    with trial.measured():
        for name in names:
            trial.call("PUT", f"{CONFIGMAPS}/{name}", {"metadata": {"name": name}, "data": {"new": trial.text()}})
    trial.until(CONFIGMAPS, trial.count, lambda one: "new" in one.get("data", {}))


def delete(trial: Trial) -> None:
    """Each of N ConfigMaps is deleted."""
    names = configmaps(trial)
    with trial.measured():
        for name in names:
            trial.call("DELETE", f"{CONFIGMAPS}/{name}")
    trial.until(CONFIGMAPS, 0, query=OURS)


def delete_collection(trial: Trial) -> None:
    """One request deletes N ConfigMaps."""
    configmaps(trial)
    with trial.measured():
        trial.call("DELETE", f"{CONFIGMAPS}?{OURS}")
    trial.until(CONFIGMAPS, 0, query=OURS)


def list_json(trial: Trial) -> None:
    """N pods are listed as JSON, ten times."""
    _list(trial, PODS, _pods(trial), "application/json")


def list_yaml(trial: Trial) -> None:
    """N pods are listed as YAML, ten times."""
    _list(trial, PODS, _pods(trial), "application/yaml")


def list_protobuf(trial: Trial) -> None:
    """N pods are listed as protobuf, ten times."""
    _list(trial, PODS, _pods(trial), "application/vnd.kubernetes.protobuf")


def list_metadata(trial: Trial) -> None:
    """The metadata of N Secrets with large values are listed, ten times."""
    _list(trial, SECRETS, releases(trial), "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io")


def list_pages(trial: Trial) -> None:
    """N ConfigMaps are listed with a selector, in pages of two."""
    names = configmaps(trial)
    path = f"{CONFIGMAPS}?{OURS}&limit=2"
    with trial.measured():
        pages = [trial.call("GET", path)]
        while token := pages[-1]["metadata"].get("continue"):
            pages.append(trial.call("GET", f"{path}&continue={quote(token)}"))
    expect_names([one for page in pages for one in page["items"]], names)


def list_by_label(trial: Trial) -> None:
    """Each of N ConfigMaps is found by a label of its own."""
    names = configmaps(trial)
    with trial.measured():
        for name in names:
            expect_names(trial.call("GET", f"{CONFIGMAPS}?labelSelector=name={name}")["items"], [name])


def list_events(trial: Trial) -> None:
    """The Event of each of N pods is found as `kubectl describe` finds it."""
    names = trial.names()
    for name in names:
        trial.create(EVENTS, name, involvedObject={"kind": "Pod", "namespace": "default", "name": name})
    with trial.measured():
        for name in names:
            expect_names(trial.call("GET", f"{EVENTS}?fieldSelector=involvedObject.name={name}")["items"], [name])


def table_pods(trial: Trial) -> None:
    """`kubectl get pods` shows N pods, three times."""
    _table(trial, "pods", _pods(trial))


def table_secrets(trial: Trial) -> None:
    """`kubectl get secrets` shows N Secrets with large values, three times."""
    _table(trial, "secrets", releases(trial))


def patch_json(trial: Trial) -> None:
    """Ten JSON patches each replace all N variables of a Deployment. The bytes are those of a value."""
    _deployment(trial)
    path = "/spec/template/spec/containers/0/env/{}/value"
    with trial.measured():
        for _ in range(REPEATS):
            patch = [{"op": "replace", "path": path.format(at), "value": trial.text()} for at in range(trial.count)]
            _patch(trial, "application/json-patch+json", patch, patch[-1]["value"])


def patch_merge(trial: Trial) -> None:
    """Ten merge patches each change all N keys of a ConfigMap. The bytes are those of a value."""
    keys = trial.names()
    trial.create(CONFIGMAPS, "web")
    with trial.measured():
        for _ in range(REPEATS):
            data = {key: trial.text() for key in keys}
            answer = trial.call("PATCH", f"{CONFIGMAPS}/web", {"data": data}, {"Content-Type": MERGE_PATCH})
            expect(answer["data"] == data, "the patch's values")


def patch_strategic(trial: Trial) -> None:
    """Ten patches of `kubectl apply` each change one of N variables, and their order. The bytes are a value's."""
    names = _deployment(trial)
    with trial.measured():
        for _ in range(REPEATS):
            trial.random.shuffle(names)
            changed = {"name": names[0], "value": trial.text()}
            container = {"name": "main", "$setElementOrder/env": [{"name": name} for name in names], "env": [changed]}
            patch = {"spec": {"template": {"spec": {"containers": [container]}}}}
            _patch(trial, "application/strategic-merge-patch+json", patch, changed["value"])


def patch_apply(trial: Trial) -> None:
    """Ten server-side applies each change all N variables of a Deployment. The bytes are those of a value."""
    names = _deployment(trial)
    with trial.measured():
        for _ in range(REPEATS):
            trial.random.shuffle(names)
            env = [{"name": name, "value": trial.text()} for name in names]
            _patch(trial, APPLY, _with_env(env), env[-1]["value"], "fieldManager=growth&force=true")


def patch_managers(trial: Trial) -> None:
    """Ten server-side applies change a ConfigMap whose N keys each have a manager. The bytes are a value's."""

    def apply(manager: str) -> Json:
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "web"}, "data": {manager: trial.text()}}
        return trial.call("PATCH", f"{CONFIGMAPS}/web?fieldManager={manager}", body, {"Content-Type": APPLY})

    managers = trial.names()
    for manager in managers:
        apply(manager)
    with trial.measured():
        for manager in managers[:REPEATS]:
            expect(len(apply(manager)["metadata"]["managedFields"]) == trial.count, "an entry for each manager")


def watch_initial(trial: Trial) -> None:
    """Ten watches begin with N ConfigMaps."""
    names = configmaps(trial)
    with trial.measured():
        for _ in range(REPEATS):
            _expect_events(_watch(trial, OURS), names)


def watch_changes(trial: Trial) -> None:
    """Ten watchers see N new ConfigMaps."""
    watches = [_watch(trial, OURS) for _ in range(REPEATS)]
    with trial.measured():
        for name in trial.names():
            trial.create(CONFIGMAPS, name, {"labels": LABELS})
            for watch in watches:
                _expect_events(watch, [name])


def watch_shared(trial: Trial) -> None:
    """N watchers see the same ten new ConfigMaps."""
    watches = [_watch(trial, OURS) for _ in range(trial.count)]
    with trial.measured():
        for name in trial.names(REPEATS):
            trial.create(CONFIGMAPS, name, {"labels": LABELS})
            for watch in watches:
                _expect_events(watch, [name])


def watch_by_name(trial: Trial) -> None:
    """N watchers each see a ConfigMap of their own, by its name, as kubelets do."""
    _watch_each(trial, "fieldSelector=metadata.name")


def watch_by_label(trial: Trial) -> None:
    """N watchers each see a ConfigMap of their own, by a label."""
    _watch_each(trial, "labelSelector=name")


def _pods(trial: Trial) -> list[str]:
    return [pod(trial, name)["metadata"]["name"] for name in trial.names()]


def _list(trial: Trial, path: str, names: list[str], accept: str) -> None:
    with trial.measured():
        for _ in range(REPEATS):
            with closing(trial.cluster.connect()) as connection:
                connection.request("GET", path, headers={"Accept": accept})
                response = connection.getresponse()
                body = response.read()
            expect(response.getheader("Content-Type", "").startswith(accept.partition(";")[0]), accept)
            expect(min(names).encode() in body and max(names).encode() in body, "the first and the last object")


def _table(trial: Trial, resource: str, names: list[str]) -> None:
    arguments = ("get", resource, f"--cache-dir={trial.sandbox.folder}/kubectl")
    trial.cluster.kubectl(*arguments, "absent")  # Fills the cache of discovery.
    with trial.measured():
        for _ in range(3):
            expect(set(trial.cluster.kubectl(*arguments).stdout.split()) >= set(names), "a line for each object")


def _with_env(env: Json) -> Json:
    template = {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "main", "image": IMAGE, "env": env}]}}
    spec = {"selector": SELECTOR, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}


def _deployment(trial: Trial) -> list[str]:
    """Creates a Deployment with N variables, and returns their names."""
    names = trial.names()
    trial.call("POST", DEPLOYMENTS, _with_env([{"name": name, "value": trial.text()} for name in names]))
    return names


def _patch(trial: Trial, content_type: str, patch: Json, new_value: str, query: str = "") -> None:
    answer = trial.call("PATCH", f"{DEPLOYMENTS}/web?{query}", patch, {"Content-Type": content_type})
    values = [variable["value"] for variable in answer["spec"]["template"]["spec"]["containers"][0]["env"]]
    expect(len(values) == trial.count and new_value in values, "all variables, and the new value")


def _watch(trial: Trial, query: str) -> HTTPResponse:
    """Unlike `Cluster.watch`, this returns only when the watch has begun."""
    connection = trial.stack.enter_context(closing(trial.cluster.connect()))
    connection.request("GET", f"{CONFIGMAPS}?watch=1&{query}")
    response = connection.getresponse()
    expect(response.status == 200, f"a watch, not the status {response.status}")
    return response


def _expect_events(watch: HTTPResponse, names: list[str]) -> None:
    lines = [watch.readline() for _ in names]
    expect(all(lines), "that the watch stays open")
    expect_names([json.loads(line)["object"] for line in lines], names)


def _watch_each(trial: Trial, selector: str) -> None:
    watches = {name: _watch(trial, f"{selector}={name}") for name in trial.names()}
    with trial.measured():
        for name, watch in watches.items():
            trial.create(CONFIGMAPS, name, {"labels": {"name": name}})
            _expect_events(watch, [name])


ROWS = [
    Row(create, 100),
    Row(get, 100),
    Row(update, 100),
    Row(delete, 100),
    Row(delete_collection, 100),
    Row(list_json, 100),
    Row(list_yaml, 100),
    Row(list_protobuf, 100),
    Row(list_metadata, 30, 50_000),
    Row(list_pages, 200),
    Row(list_by_label, 200),
    Row(list_events, 200),
    Row(table_pods, 100),
    Row(table_secrets, 30, 50_000),
    Row(patch_json, 300, 40),
    Row(patch_merge, 300, 40),
    Row(patch_strategic, 300, 40),
    Row(patch_apply, 300, 40),
    Row(patch_managers, 30, 100),
    Row(watch_initial, 100),
    Row(watch_changes, 100),
    Row(watch_shared, 50),
    Row(watch_by_name, 50),
    Row(watch_by_label, 50),
]
