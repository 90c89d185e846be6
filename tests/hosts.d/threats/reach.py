"""Prints what each role of docs/threat-model.md reaches in a running cluster.

Usage: reach.py FOLDER MASTER WORKER. The folder has ROLE.pem or ROLE.token for each role, and the others are addresses.
"""

import http.client
import json
import ssl
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FOLDER, MASTER, WORKER = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
RBAC = "/apis/rbac.authorization.k8s.io/v1"
VERBS = ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"]
PLAIN_PORTS = {2381, 10249, 10256}
HOSTS = {"master": MASTER, "worker": WORKER}

# The Secret `near` belongs to a pod on the worker, and `far` to one on the master.
REQUESTS = [
    ("master", 6443, "/readyz"),
    ("master", 6443, "/api/v1/namespaces/kube-public/configmaps/cluster-info"),
    ("master", 6443, "/metrics"),
    ("master", 6443, "/api/v1/nodes"),
    ("master", 6443, "/api/v1/pods"),
    ("master", 6443, "/api/v1/secrets"),
    ("master", 6443, "/api/v1/namespaces/tenant/pods/near"),
    ("master", 6443, "/api/v1/namespaces/tenant/secrets/near"),
    ("master", 6443, "/api/v1/namespaces/other/pods/far"),
    ("master", 6443, "/api/v1/namespaces/other/secrets/far"),
    ("master", 6443, "/api/v1/nodes/h2/proxy/pods"),
    ("master", 2379, "/version"),
    ("master", 2381, "/metrics"),
    ("master", 10250, "/pods"),
    ("master", 10257, "/healthz"),
    ("master", 10257, "/metrics"),
    ("master", 10259, "/healthz"),
    ("master", 10259, "/metrics"),
    ("worker", 10249, "/metrics"),
    ("worker", 10250, "/metrics"),
    ("worker", 10250, "/pods"),
    ("worker", 10250, "/logs/"),
    ("worker", 10250, "/local-volumes"),
    ("worker", 10256, "/healthz"),
]

Grant = tuple[str, str, str]  # the namespace or "*", the resource or path, and the verb


class Client:
    def __init__(self, role: str, token: str = "") -> None:
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        if (FOLDER / f"{role}.pem").exists():
            self.tls.load_cert_chain(FOLDER / f"{role}.pem")
        if (FOLDER / f"{role}.token").exists():
            token = (FOLDER / f"{role}.token").read_text().strip()
        self.headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})

    def send(self, address: str, port: int, path: str, body: Any = None) -> tuple[int, bytes]:
        connection = (
            http.client.HTTPConnection(address, port, timeout=30)
            if port in PLAIN_PORTS
            else http.client.HTTPSConnection(address, port, timeout=30, context=self.tls)
        )
        method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, text, self.headers)
        response = connection.getresponse()
        return response.status, response.read()

    def api(self, path: str, body: Any = None) -> Any:
        status, text = self.send(MASTER, 6443, path, body)
        assert status < 300, (path, status, text)
        return json.loads(text)

    def gets(self, host: str, port: int, path: str) -> bool:
        try:
            status, text = self.send(HOSTS[host], port, path)
        except ssl.SSLError, ConnectionResetError, BrokenPipeError:
            assert port == 2379, f"only the store refuses a handshake, not port {port}"
            return False
        assert status in (200, 401, 403), (port, path, status, text)
        return status == 200

    def names(self) -> set[str]:
        user = self.api("/apis/authentication.k8s.io/v1/selfsubjectreviews", {})["status"]["userInfo"]
        return {user["username"], *user["groups"]}


def subject_name(subject: dict[str, str]) -> str:
    is_account = subject["kind"] == "ServiceAccount"
    return f"system:serviceaccount:{subject['namespace']}:{subject['name']}" if is_account else subject["name"]


def qualified(resource: str, group: str) -> str:
    return f"{resource}.{group}".rstrip(".")


def targets(rule: dict[str, list[str]]) -> Iterator[str]:
    yield from rule.get("nonResourceURLs", [])
    for group in rule.get("apiGroups", []):
        for resource in rule["resources"]:
            for name in rule.get("resourceNames") or [""]:
                yield qualified(resource, group) + (f"[{name}]" if name else "")


def granted(admin: Client, names: set[str]) -> set[Grant]:
    """The permissions of all bindings that name the user or one of its groups."""
    found: set[Grant] = set()
    for binding in admin.api(f"{RBAC}/clusterrolebindings")["items"] + admin.api(f"{RBAC}/rolebindings")["items"]:
        if names & {subject_name(subject) for subject in binding.get("subjects", [])}:
            scope = binding["metadata"].get("namespace", "*")
            roles = "clusterroles" if binding["roleRef"]["kind"] == "ClusterRole" else f"namespaces/{scope}/roles"
            for rule in admin.api(f"{RBAC}/{roles}/{binding['roleRef']['name']}")["rules"]:
                found |= {(scope, target, verb) for target in targets(rule) for verb in rule["verbs"]}
    return found


def reviewed(client: Client) -> set[Grant]:
    """Asks for every verb of every resource in another's namespace, because the Node authorizer lists no rules."""
    paths = {"": "/api/v1"}
    paths |= {one["name"]: f"/apis/{one['preferredVersion']['groupVersion']}" for one in client.api("/apis")["groups"]}
    found: set[Grant] = set()
    for group, path in paths.items():
        for served in client.api(path)["resources"]:
            resource, _, subresource = served["name"].partition("/")
            for verb in served["verbs"]:
                attributes = {"group": group, "resource": resource, "subresource": subresource, "verb": verb}
                attributes["namespace"] = "other" if served["namespaced"] else ""
                review = {"spec": {"resourceAttributes": attributes}}
                if client.api("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)["status"]["allowed"]:
                    found.add(("*", qualified(served["name"], group), verb))
    return found


def tokens_on(worker: Client) -> dict[str, Client]:
    """Clients with the tokens that the worker can get for its pods."""
    found = {}
    for pod in worker.api("/api/v1/pods?fieldSelector=spec.nodeName=h2")["items"]:
        metadata, account = pod["metadata"], pod["spec"]["serviceAccountName"]
        bound = {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]}
        path = f"/api/v1/namespaces/{metadata['namespace']}/serviceaccounts/{account}/token"
        token = worker.api(path, {"spec": {"boundObjectRef": bound}})["status"]["token"]
        found[f"pod:{metadata['namespace']}/{account}"] = Client("pod", token)
    return dict(sorted(found.items()))


def show(title: str, grants: set[Grant]) -> None:
    verbs = defaultdict(list)
    for scope, target, verb in sorted(grants):
        verbs[scope, target].append(verb)
    print(f"\n## {title}")
    for (scope, target), some in verbs.items():
        print(f"{scope:12} {target:72} {'all verbs' if some == VERBS else ' '.join(some)}")


def main() -> None:
    admin = Client("admin")
    roles = {role: Client(role) for role in ["view", "edit", "monitoring", "join", "worker"]}
    roles |= tokens_on(roles["worker"])
    print("## GET requests, and the roles for which they succeed")
    for host, port, path in REQUESTS:
        served = [role for role, client in ({"lan": Client("lan")} | roles).items() if client.gets(host, port, path)]
        print(f"{host}:{port:<5} {path:56} {'all' if len(served) > len(roles) else ' '.join(served) or 'none'}")
    show("lan", granted(admin, {"system:anonymous", "system:unauthenticated"}))
    grants = {role: granted(admin, client.names()) for role, client in roles.items()}
    grants["worker"] |= reviewed(roles["worker"])
    grants["any user"] = granted(admin, {"system:authenticated"})
    grants["any service account"] = grants["any user"] | granted(admin, {"system:serviceaccounts"})
    show("any user", grants["any user"])
    for role in ["any service account", *roles]:
        is_account = role == "monitoring" or role.startswith("pod:")
        base = "view" if role == "edit" else "any service account" if is_account else "any user"
        show(f"{role}, beyond {base}", grants[role] - grants[base])


main()
