"""Authentication, authorization and admission."""

from cluster import Json, wait
from objects import ACCOUNTS, CONFIGMAPS, IMAGE, NAMESPACES, PODS, QUOTAS, RBAC, SECRETS, namespaced, pod
from sandbox import MASTER
from trial import Row, Trial, expect
from webhook import Webhook

ADMISSION = "/apis/admissionregistration.k8s.io/v1"
CREATED_CONFIGMAPS = {"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}
REQUESTS = 20


def tokens(trial: Trial) -> None:
    """Each of N service accounts gets a token, which is then reviewed."""
    names = trial.names()
    for name in names:
        trial.create(ACCOUNTS, name)
    with trial.measured():
        for name in names:
            token = trial.call("POST", f"{ACCOUNTS}/{name}/token", {"spec": {}})["status"]["token"]
            review = trial.call("POST", "/apis/authentication.k8s.io/v1/tokenreviews", {"spec": {"token": token}})
            expect(review["status"]["user"]["username"].endswith(name), "the token's account")


def rbac_bindings(trial: Trial) -> None:
    """Each of N users gets a ClusterRoleBinding, and is then authorized."""
    with trial.measured():
        for name in trial.names():
            _bind(trial, name, [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}])
            _await_access(trial, name, [], "any")
    expect(not _may_get_secret(trial, "nobody", [], "any"), "no access without a binding")


def rbac_escalation(trial: Trial) -> None:
    """A user with N rules grants them in ten Roles, which the API server checks for escalation."""
    rules = [
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"], "resourceNames": [n]} for n in trial.names()
    ]
    granting = {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]}
    _bind(trial, "owner", [*rules, granting])
    _await_access(trial, "owner", [], str(rules[-1]["resourceNames"][0]))
    roles = namespaced("rbac.authorization.k8s.io/v1", "roles")
    with trial.measured():
        for name in trial.names(10):
            role = {"metadata": {"name": name, "annotations": trial.padding()}, "rules": rules}
            trial.call("POST", roles, role, {"Impersonate-User": "owner"})


def node_authorizer(trial: Trial) -> None:
    """A node gets N pods, each with a Secret of its own, and is authorized for each."""
    node = (f"system:node:{MASTER}", ["system:nodes"])
    with trial.measured():
        for name in trial.names():
            pod(trial, name, nodeName=MASTER, volumes=[{"name": "own", "secret": {"secretName": name}}])
            _await_access(trial, *node, name)
    expect(not _may_get_secret(trial, *node, "other"), "no access to another Secret")


def validating_policies(trial: Trial) -> None:
    """N ValidatingAdmissionPolicies check 20 new ConfigMaps."""
    for name in trial.names():
        _policy(trial, "validating", name, {"validations": [{"expression": f"object.metadata.name != '{name}'"}]})
    wait("the last policy", lambda: _dry_run(trial, name)[0] == 422)
    with trial.measured():
        for name in trial.names(REQUESTS):
            trial.create(CONFIGMAPS, name)


def mutating_policies(trial: Trial) -> None:
    """N MutatingAdmissionPolicies each add a label to 20 new ConfigMaps."""
    for name in trial.names():
        expression = f"Object{{metadata: Object.metadata{{labels: {{'{name}': 'yes'}}}}}}"
        mutation = {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}
        _policy(trial, "mutating", name, {"mutations": [mutation], "reinvocationPolicy": "Never"})
    wait("the last policy", lambda: name in _dry_run(trial, "probe")[1]["metadata"].get("labels", {}))
    with trial.measured():
        for name in trial.names(REQUESTS):
            expect(len(trial.create(CONFIGMAPS, name)["metadata"]["labels"]) == trial.count, "each policy's label")


def policy_on_keys(trial: Trial) -> None:
    """A policy checks all N keys of 20 new ConfigMaps. The bytes are those of a value."""
    expression = "has(object.data) && object.data.all(key, object.data[key] != key)"
    _policy(trial, "validating", "keys", {"validations": [{"expression": expression}]})
    wait("the policy", lambda: _dry_run(trial, "empty")[0] == 422)
    with trial.measured():
        for name in trial.names(REQUESTS):
            trial.create(CONFIGMAPS, name, data={key: trial.text() for key in trial.names()})


def webhooks(trial: Trial) -> None:
    """N mutating and N validating webhooks see 20 new ConfigMaps."""
    server = Webhook(trial.cluster.namespace(MASTER))
    trial.stack.callback(server.stop)
    server.answers = {"mutating": {"patch": [{"op": "add", "path": "/data", "value": {"seen": "yes"}}]}}
    for kind in "mutating", "validating":
        client = {"url": f"https://{server.address}/{kind}", "caBundle": server.bundle}
        hook = {"clientConfig": client, "rules": [CREATED_CONFIGMAPS], "timeoutSeconds": 30}
        common = {"sideEffects": "None", "admissionReviewVersions": ["v1"]}
        hooks = [{"name": f"{name}.example.com", **hook, **common} for name in trial.names()]
        trial.create(f"{ADMISSION}/{kind}webhookconfigurations", "all", webhooks=hooks)

    def calls() -> int:
        server.calls.clear()
        _dry_run(trial, "probe")
        return len(server.calls)

    wait("all webhooks", lambda: calls() == 2 * trial.count)
    server.calls.clear()
    with trial.measured():
        for name in trial.names(REQUESTS):
            trial.create(CONFIGMAPS, name)
    expect(len(server.calls) == 2 * trial.count * REQUESTS, "a call of each webhook for each request")


def quota_admission(trial: Trial) -> None:
    """N Secrets are charged to a ResourceQuota."""
    hard = {"secrets": str(trial.count)}
    trial.create(QUOTAS, "all", spec={"hard": hard})
    trial.set_status(QUOTAS, "all", hard=hard, used={"secrets": "0"})
    with trial.measured():
        for name in trial.names():
            trial.create(SECRETS, name)
    expect(trial.cluster.send("POST", SECRETS, {"metadata": {"name": "more"}})[0] == 403, "that the quota is used up")


def pod_admission(trial: Trial) -> None:
    """Ten pods of N containers and volumes pass PodSecurity, a LimitRange and the other built-in plug-ins."""
    labels = {"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/warn": "baseline"}
    trial.call("PATCH", f"{NAMESPACES}/default", {"metadata": {"labels": labels}})
    limits = [{"type": "Container", "default": {"cpu": "1"}, "max": {"cpu": "2"}}]
    trial.create(namespaced("v1", "limitranges"), "all", spec={"limits": limits})
    names = trial.names()
    containers = [{"name": name, "image": IMAGE, "volumeMounts": [{"name": name, "mountPath": "/a"}]} for name in names]
    spec = {"containers": containers, "volumes": [{"name": name, "emptyDir": {}} for name in names]}
    with trial.measured():
        for name in trial.names(10):
            last = trial.create(PODS, name, spec=spec)["spec"]["containers"][-1]
            expect(last["resources"]["limits"] == {"cpu": "1"}, "the default limit")


def _bind(trial: Trial, user: str, rules: Json) -> None:
    trial.create(f"{RBAC}/clusterroles", user, rules=rules)
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user}
    trial.create(f"{RBAC}/clusterrolebindings", user, roleRef=role, subjects=[{"kind": "User", "name": user}])


def _may_get_secret(trial: Trial, user: str, groups: list[str], secret: str) -> bool:
    attributes = {"verb": "get", "version": "v1", "resource": "secrets", "namespace": "default", "name": secret}
    review = {"spec": {"user": user, "groups": groups, "resourceAttributes": attributes}}
    return bool(trial.call("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]["allowed"])


def _await_access(trial: Trial, user: str, groups: list[str], secret: str) -> None:
    wait(f"the access of {user}", lambda: _may_get_secret(trial, user, groups, secret))


def _policy(trial: Trial, kind: str, name: str, spec: Json) -> None:
    spec = {"matchConstraints": {"resourceRules": [CREATED_CONFIGMAPS]}, **spec}
    trial.create(f"{ADMISSION}/{kind}admissionpolicies", name, spec=spec)
    actions = {"validationActions": ["Deny"]} if kind == "validating" else {}
    trial.create(f"{ADMISSION}/{kind}admissionpolicybindings", name, spec={"policyName": name, **actions})


def _dry_run(trial: Trial, name: str) -> tuple[int, Json]:
    return trial.cluster.send("POST", f"{CONFIGMAPS}?dryRun=All", {"metadata": {"name": name}})


ROWS = [
    Row(tokens, 50),
    Row(rbac_bindings, 50),
    Row(rbac_escalation, 100),
    Row(node_authorizer, 50),
    Row(validating_policies, 20),
    Row(mutating_policies, 10, upstream=False),
    Row(policy_on_keys, 200, 40),
    Row(webhooks, 3),
    Row(quota_admission, 50),
    Row(pod_admission, 30),
]
