"""A client of the cluster under test. It records each answer with 5xx as a failure."""

import base64
import http.client
import json
import ssl
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

MERGE = "application/merge-patch+json"


class Cluster:
    def __init__(self, kubeconfig: Path) -> None:
        config = yaml.safe_load(kubeconfig.read_text())
        cluster = config["clusters"][0]["cluster"]
        user = config["users"][0]["user"]
        tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
            tls.load_cert_chain(file.name)
        host = cluster["server"].removeprefix("https://")
        self.connection = http.client.HTTPSConnection(host, context=tls, timeout=60)
        self.failures: list[str] = []
        self.requests = 0
        self.answer = b""
        self.resources = self.discover()

    def discover(self) -> dict[str, Any]:
        """The resources that can be stored, by `GROUP/VERSION/KIND`."""
        found = {}
        groups = self.must("GET", "/apis")["groups"]
        for version in ["v1", *(one["groupVersion"] for group in groups for one in group["versions"])]:
            root = "/api/v1" if version == "v1" else f"/apis/{version}"
            for resource in self.must("GET", root)["resources"]:
                if {"create", "list"} <= set(resource["verbs"]):
                    found[f"{version}/{resource['kind']}"] = resource | {"root": root}
        return found

    def fail(self, text: str) -> None:
        print("FAILED:", text[:700], flush=True)
        self.failures.append(text)

    def call(self, method: str, path: str, body: Any = None, accept: str = "application/json, */*") -> Any:
        """Returns the answer, or None for a refusal."""
        headers = {"Content-Type": MERGE if method == "PATCH" else "application/json", "Accept": accept}
        self.requests += 1
        self.connection.request(method, path, None if body is None else json.dumps(body).encode(), headers)
        response = self.connection.getresponse()
        if "watch=true" in path and response.status == 200:
            self.connection.close()
            return b""
        self.answer = response.read()
        # Kubernetes also answers 504 for a resourceVersion in the future.
        if response.status >= 500 and b"ResourceVersionTooLarge" not in self.answer:
            self.fail(f"{method} {path}: {response.status} {self.answer[:300]!r} for {json.dumps(body)}")
        if response.status >= 300:
            return None
        return json.loads(self.answer) if "json" in response.getheader("Content-Type", "") else self.answer

    def must(self, method: str, path: str, body: Any = None) -> Any:
        answer = self.call(method, path, body)
        if answer is None:
            raise SystemExit(f"{method} {path} was refused: {self.answer!r}")
        return answer

    def collection(self, kind: str, namespace: str) -> str:
        resource = self.resources[kind]
        scope = f"/namespaces/{namespace}" if resource["namespaced"] else ""
        return f"{resource['root']}{scope}/{resource['name']}"

    def wait(self, goal: str, missing: Callable[[], Any], seconds: int = 90) -> None:
        """Waits until `missing` returns nothing."""
        end = time.monotonic() + seconds
        pause = 0.02
        while left := missing():
            if time.monotonic() > end:
                return self.fail(f"not within {seconds} s: {goal}: {left}")
            time.sleep(pause)
            pause = min(2 * pause, 2)
