"""Gives extreme values to query parameters, and to the numbers of requests that are not stored."""

from urllib.parse import quote

from cluster import Cluster
from table import INT32, INT64, TIMES

NUMBERS = [2**64, 2**64 - 1, INT64, 10**12 - 1, 2**32, INT32, 0, -1, -INT32 - 1, -INT64 - 1]


def scale(cluster: Cluster, workload: str) -> None:
    """`workload` must be under a quota."""
    for number in NUMBERS:
        cluster.call("PATCH", f"{workload}/scale", {"spec": {"replicas": number}})


def run(cluster: Cluster, pod: str) -> None:
    """`pod` runs on the node h1."""
    pods, name = pod.rsplit("/", 1)
    pods += f"?fieldSelector=metadata.name={name}"
    node_logs = "/api/v1/nodes/h1/proxy/logs/?query=containerd"
    queries = [f"{pods}&{key}" for key in ["limit", "timeoutSeconds", "watch=true&timeoutSeconds"]]
    queries += [f"{pod}/log?{key}" for key in ["sinceSeconds", "tailLines", "limitBytes"]]
    queries += [f"{node_logs}&{key}" for key in ["tailLines", "boot"]]
    for number in NUMBERS:
        for query in queries:
            cluster.call("GET", f"{query}={number}")
        cluster.call("GET", f"{pods}&timeout={number}h")
        cluster.call("DELETE", f"{pod}?dryRun=All&gracePeriodSeconds={number}")
        options = {"gracePeriodSeconds": number, "dryRun": ["All"]}
        cluster.call("DELETE", pods, options)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        cluster.call("POST", f"{pod}/eviction?dryRun=All", eviction | {"deleteOptions": options})
        token = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest"}
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        cluster.call("POST", f"{account}/token", token | {"spec": {"expirationSeconds": number}})
    for query in ["", "watch=true&", "resourceVersionMatch=Exact&limit=1&"]:
        cluster.call("GET", f"{pods}&{query}resourceVersion={2**64 - 1}")
    for time in [quote(time) for times in TIMES.values() for time in times]:
        cluster.call("GET", f"{pod}/log?sinceTime={time}")
        cluster.call("GET", f"{node_logs}&sinceTime={time}")
