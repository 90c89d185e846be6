"""kube-proxy, whose work is checked in the master's nftables rules, and the cluster DNS."""

import os
import re
import socket
import struct
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from itertools import batched

from cluster import Json, wait
from objects import NODES, SERVICES, SLICES, address, namespaced, ready_pod
from sandbox import MASTER
from startup import rules
from trial import WAIT_SECONDS, Row, Trial, expect

POLICIES = namespaced("networking.k8s.io/v1", "networkpolicies")


def proxy_services(trial: Trial) -> None:
    """N Services get an endpoint each."""
    with trial.measured():
        for number, name in enumerate(trial.names()):
            _service(trial, name, [number])
        _await_rules(trial, range(trial.count))


def proxy_endpoints(trial: Trial) -> None:
    """A Service gets N endpoints."""
    with trial.measured():
        _service(trial, "web", range(trial.count))
        _await_rules(trial, range(trial.count))


def proxy_change(trial: Trial) -> None:
    """Among N Services, five get another endpoint, one after another."""
    names = trial.names()
    for number, name in enumerate(names):
        _service(trial, name, [number])
    _await_rules(trial, range(trial.count))
    with trial.measured():
        for number, name in enumerate(names[:5], trial.count):
            trial.call("PATCH", f"{SLICES}/{name}-0", {"endpoints": _endpoints([number])})
            _await_rules(trial, [number])


def proxy_policies(trial: Trial) -> None:
    """N pods each get a NetworkPolicy that admits one other pod."""
    names = trial.names()
    with trial.measured():
        for number, name in enumerate(names):
            ready_pod(trial, name, number, {"app": name})
            ingress = [{"from": [{"podSelector": {"matchLabels": {"app": names[number - 1]}}}]}]
            trial.create(POLICIES, name, spec={"podSelector": {"matchLabels": {"app": name}}, "ingress": ingress})
        _await_rules(trial, range(trial.count))


def proxy_routes(trial: Trial) -> None:
    """N Nodes each get a route to their pods."""
    ranges = [f"10.244.{1 + number // 16}.{number % 16 * 16}/28" for number in range(trial.count)]
    with trial.measured():
        for number, (name, pods) in enumerate(zip(trial.names(), ranges, strict=True)):
            addresses = [{"type": "InternalIP", "address": f"10.90.0.{30 + number % 200}"}]
            trial.create(NODES, name, spec={"podCIDR": pods}, status={"addresses": addresses})
        wait("the routes", lambda: set(trial.cluster.on(MASTER, "ip", "route").stdout.split()) >= set(ranges))


def dns_services(trial: Trial) -> None:
    """N headless Services get an endpoint each, and each name is resolved ten times."""
    port = _dns(trial)
    names = trial.names()
    with trial.measured():
        for number, name in enumerate(names):
            _service(trial, name, [number], clusterIP="None")
        wait("the last name", lambda: _answers(port, names[-1]))
        expect(all(_answers(port, name) == 1 for name in names * 10), "an address for each name")


def dns_endpoints(trial: Trial) -> None:
    """A headless Service gets N endpoints, and the name of each is resolved, as the peers of a StatefulSet do."""
    port = _dns(trial)
    with trial.measured():
        _service(trial, "web", range(trial.count), clusterIP="None")
        wait("all addresses", lambda: _answers(port, "web") == trial.count)
        expect(all(_answers(port, f"web-{number}.web") == 1 for number in range(trial.count)), "each endpoint's name")


def _endpoints(numbers: Iterable[int]) -> Json:
    return [{"addresses": [address(number)], "hostname": f"web-{number}"} for number in numbers]


def _service(trial: Trial, name: str, numbers: Iterable[int], **spec: Json) -> None:
    trial.create(SERVICES, name, spec={"ports": [{"port": 80}], **spec})
    metadata = {"labels": {"kubernetes.io/service-name": name}}
    common = {"addressType": "IPv4", "ports": [{"name": "", "port": 80}]}
    for index, batch in enumerate(batched(numbers, 100)):
        trial.create(SLICES, f"{name}-{index}", metadata, **common, endpoints=_endpoints(batch))


def _await_rules(trial: Trial, numbers: Iterable[int]) -> None:
    wanted = set(map(address, numbers))
    wait("the rules", lambda: wanted <= set(re.findall(r"10\.244\.\d+\.\d+", rules(trial))), WAIT_SECONDS)


def _dns(trial: Trial) -> int:
    """Starts the DNS server on loopback, and returns its port. Its upstream server is a socket that never answers."""
    silent = trial.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    silent.bind(("127.0.0.1", 0))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port: int = free.getsockname()[1]
    flags = [f"--kubeconfig={trial.cluster.kubeconfig}", "--bind-address=127.0.0.1", f"--port={port}"]
    flags += [f"--forward=127.0.0.1:{silent.getsockname()[1]}", "--health-port=0", "--ready-port=0", "--metrics-port=0"]
    server = trial.stack.enter_context(subprocess.Popen([os.environ["TRIREME_BIN"], "dns", "--v=0", *flags]))
    trial.stack.callback(server.kill)
    trial.own_pids["dns"] = server.pid
    wait("the DNS server", lambda: _answers(port, "kubernetes"))
    return port


def _answers(port: int, name: str) -> int:
    """Returns the number of addresses of a name in the namespace. TCP carries answers of any usual size."""
    labels = f"{name}.default.svc.cluster.local.".encode().split(b".")
    question = b"".join(bytes([len(label)]) + label for label in labels) + struct.pack("!2H", 1, 1)
    query = struct.pack("!6H", 1, 0, 1, 0, 0, 0) + question
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port), 10) as connection:
        connection.sendall(struct.pack("!H", len(query)) + query)
        with connection.makefile("rb") as stream:
            answer = stream.read(int.from_bytes(stream.read(2)))
        return int.from_bytes(answer[6:8])
    return 0


ROWS = [
    Row(proxy_services, 50, needs=("proxy",)),
    Row(proxy_endpoints, 100, needs=("proxy",)),
    Row(proxy_change, 50, needs=("proxy",)),
    Row(proxy_policies, 30, needs=("proxy",), upstream=False),
    Row(proxy_routes, 20, needs=("proxy",), upstream=False),
    Row(dns_services, 50, upstream=False),
    Row(dns_endpoints, 100, upstream=False),
]
