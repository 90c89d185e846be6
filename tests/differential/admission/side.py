"""Plays scenarios to one cluster, and removes all that they created."""

import http.client
import json
import secrets
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import replace

from cluster import Cluster, Failure, Json, wait

from . import hooks, observation
from .observation import Answer
from .scenario import Options, Request, Scenario
from .webhook import Call, Webhook, signing_request

MEDIA_TYPES = {
    "": "application/json",
    "merge": "application/merge-patch+json",
    "json": "application/json-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "apply": "application/apply-patch+yaml",
}
# The time for which a step with `until` is repeated.
PATIENCE = 10.0
NAMESPACES = "/api/v1/namespaces"
CONSTANTS = {
    "container": "name: a, image: a",
    "spec": "automountServiceAccountToken: false, containers: [{name: a, image: a}]",
    "request": signing_request("/CN=judge"),
    "node_request": signing_request("/O=system:nodes/CN=system:node:other"),
}


class Side:
    """The names of all objects without a namespace start with `prefix`."""

    def __init__(self, cluster: Cluster, stack: ExitStack, is_planted: bool) -> None:
        self.cluster = cluster
        self.prefix = f"admission-{cluster.tag}{secrets.token_hex(2)}"
        self.is_planted = is_planted
        self.webhook = Webhook(cluster.namespace("m1"))
        self.connection = cluster.connect()
        self.created: list[str] = []
        self.versions: dict[str, int] = {}
        stack.callback(self.webhook.stop)
        stack.callback(self._remove)
        stack.enter_context(closing(self.connection))

    def install(self) -> None:
        """Creates the hooks, and waits until they are in force."""
        for path, hook in hooks.objects(self.prefix, self.webhook, self.is_planted):
            self._create(path, hook)
        path = f"{NAMESPACES}/{self._namespace('probe')}/configmaps?dryRun=All"
        probe = Request("POST", path, {"metadata": {"name": "a"}}, Options())

        def in_force() -> bool:
            answer = self._send(probe)
            return len(self.webhook.calls) == 2 and any(hooks.LAST_POLICY in text for text in answer.warnings)

        wait(f"the webhooks and policies of {self.cluster.sandbox}", in_force)

    def play(self, scenario: Scenario) -> list[Json]:
        """Returns the observation of each step."""
        variables: dict[str, Json] = {**CONSTANTS, "prefix": self.prefix, "name": self._namespace(scenario.name)}
        variables["answers"] = {}
        self.connection.close()  # The server may have closed it while the other side was playing.
        observations = []
        for step in scenario.steps:
            request = scenario.request(step, variables)
            answer = self._send_until(request)
            variables["answers"][step.name] = answer.body
            if answer.code == 201 and request.method == "POST" and "/namespaces/" not in request.path:
                self._remember(request.path, answer.body)
            calls = self._without_stale(self.webhook.calls)
            self._note_version(answer)
            if request.options.ignore_body:
                answer = replace(answer, body=None)
            hidden = {self.prefix: "PREFIX", self.webhook.address: "WEBHOOK"}
            observations.append(observation.of(answer, calls, hidden))
        return observations

    def _note_version(self, answer: Answer) -> None:
        metadata = answer.body.get("metadata", {}) if isinstance(answer.body, dict) else {}
        if "uid" in metadata and "resourceVersion" in metadata:
            self.versions[metadata["uid"]] = int(metadata["resourceVersion"])

    def _without_stale(self, calls: list[Call]) -> list[Call]:
        """A server first tries a write on the object in its cache, and so may review a state that has passed.

        A state from before the last answer does not count. One that the request itself replaces counts once.
        """
        states = [
            (call.old_metadata.get("uid", ""), int(call.old_metadata.get("resourceVersion", 0))) for call in calls
        ]
        kept: list[tuple[Call, tuple[str, int]]] = []
        for call, (uid, version) in zip(calls, states, strict=True):
            is_replaced = any(other == uid and later > version for other, later in states)
            is_repeated = any(earlier.hook == call.hook and state == (uid, version) for earlier, state in kept)
            if version >= self.versions.get(uid, 0) and not (is_replaced and is_repeated):
                kept.append((call, (uid, version)))
        return [call for call, _ in kept]

    def _namespace(self, scenario: str) -> str:
        name = f"{self.prefix}-{scenario}"
        self._create(NAMESPACES, {"metadata": {"name": name, "labels": {hooks.LABEL: self.prefix}}})
        self.cluster.send("POST", f"{NAMESPACES}/{name}/serviceaccounts", {"metadata": {"name": "default"}})
        return name

    def _create(self, path: str, body: Json) -> None:
        self._remember(path, body)
        self.cluster.call("POST", path, body)

    def _remember(self, path: str, body: Json) -> None:
        name = body.get("metadata", {}).get("name", "")
        if name.startswith(self.prefix) or self.prefix in name.partition(".")[2]:
            self.created.append(f"{path.partition('?')[0]}/{name}")

    def _remove(self) -> None:
        for path in self.created:
            if path.startswith(NAMESPACES):
                # No kubelet confirms that these pods have stopped.
                self.cluster.send("DELETE", f"{path}/pods?gracePeriodSeconds=0")
            self.cluster.send("DELETE", path)

    def _send_until(self, request: Request) -> Answer:
        deadline = time.monotonic() + PATIENCE
        while request.options.until not in str(answer := self._send(request)) and time.monotonic() < deadline:
            time.sleep(0.3)
        return answer

    def _send(self, request: Request) -> Answer:
        if request.method == "EDIT":
            current = self.cluster.call("GET", request.path.partition("?")[0].removesuffix("/finalize"))
            request = replace(request, method="PUT", body=_merged(current, request.body))
        self.webhook.calls, self.webhook.answers = [], request.options.answers
        body = b"" if request.body is None else json.dumps(request.body).encode()
        try:
            self.connection.putrequest(request.method, request.path)
            for name, value in [*self._headers(request), ("Content-Length", str(len(body)))]:
                self.connection.putheader(name, value)
            self.connection.endheaders(body)
            return Answer.read(self.connection.getresponse())
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{self.cluster.sandbox}: {request.path}: {error!r}") from error

    def _headers(self, request: Request) -> list[tuple[str, str]]:
        options = request.options
        groups = [*options.groups, self.prefix, *(f"{self.prefix}:{hook}" for hook in options.hooks)]
        return [
            ("Content-Type", MEDIA_TYPES[options.type or ("merge" if request.method == "PATCH" else "")]),
            ("User-Agent", "judge"),
            ("Impersonate-User", options.user),
            *(("Impersonate-Group", group) for group in groups),
            *options.headers.items(),
        ]


def _merged(target: Json, patch: Json) -> Json:
    """Applies a JSON merge patch."""
    if not isinstance(patch, Mapping):
        return patch
    merged = dict(target) if isinstance(target, Mapping) else {}
    merged |= {key: _merged(merged.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}
