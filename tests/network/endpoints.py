"""Runs on a sandbox's worker. Prints the time from the write of an EndpointSlice to the new endpoint's first answer."""

import base64
import http.client
import json
import socket
import ssl
import statistics
import sys
import tempfile
import threading
import time

API, NODE = "10.90.0.2", "10.90.0.21"
SERVICES, CHANGES = 5000, 30
# Longer than the minimum interval between two syncs of either kube-proxy.
PAUSE_SECONDS = 1.5
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"


def connect(path):
    with open(path) as file:
        config = json.load(file)
    user = config["users"][0]["user"]
    authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
    context = ssl.create_default_context(cadata=authority.decode())
    with tempfile.NamedTemporaryFile() as pair:
        pair.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
        pair.flush()
        context.load_cert_chain(pair.name)
    return http.client.HTTPSConnection(API, 6443, context=context)


def send(api, method, path, body):
    api.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
    response = api.getresponse()
    answer = json.load(response)
    assert response.status < 300, answer
    return answer


def endpoints(name, port, addresses):
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": port}],
        "endpoints": [{"addresses": [address]} for address in addresses],
    }


def create(api, name, port, addresses):
    service = {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}
    address = send(api, "POST", "/api/v1/namespaces/default/services", service)["spec"]["clusterIP"]
    send(api, "POST", SLICES, endpoints(name, port, addresses))
    return address


def serve(port):
    with socket.create_server((NODE, port)) as server:
        while True:
            with server.accept()[0] as client:
                client.sendall(str(port).encode())


def wait_for(address, port):
    deadline = time.monotonic() + 600
    while time.monotonic() < deadline:
        try:
            with socket.create_connection((address, 80), timeout=0.05) as connection:
                if connection.recv(8) == str(port).encode():
                    return
        except OSError:
            pass
        time.sleep(0.003)
    sys.exit(f"the endpoint with port {port} does not answer")


def main():
    api, ports, times = connect(sys.argv[1]), [9001, 9002], []
    for port in ports:
        threading.Thread(target=serve, args=(port,), daemon=True).start()
    for number in range(SERVICES - 1):
        create(api, f"s{number}", 8080, [f"10.244.{100 + number // 100}.{number % 100 * 2 + end}" for end in (2, 3)])
    address = create(api, "measured", ports[1], [NODE])
    wait_for(address, ports[1])
    api.close()
    for change in range(CHANGES):
        time.sleep(PAUSE_SECONDS)
        port, begun = ports[change % 2], time.monotonic()
        send(api, "PUT", f"{SLICES}/measured", endpoints("measured", port, [NODE]))
        wait_for(address, port)
        times.append((time.monotonic() - begun) * 1000)
    print(f"median {statistics.median(times):.0f} ms, from {min(times):.0f} to {max(times):.0f} ms")


main()
