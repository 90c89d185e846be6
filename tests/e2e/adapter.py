"""A metrics adapter: custom metrics in the shape of prometheus-adapter's responses, external ones in that of KEDA's.

Usage: adapter.py ADDRESS PORT CERTIFICATE KEY KUBECTL…
"""

import json
import ssl
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

ADDRESS, PORT, CERTIFICATE, KEY, *KUBECTL = sys.argv[1:]
CUSTOM = "custom.metrics.k8s.io"
EXTERNAL = "external.metrics.k8s.io"


def kubectl(*words):
    return subprocess.run([*KUBECTL, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def resources(group, version):
    names = ["pods/requests", "deployments.apps/hits"] if group == CUSTOM else ["externalmetrics"]
    kind = "MetricValueList" if group == CUSTOM else "ExternalMetricValueList"
    items = [{"name": name, "singularName": "", "namespaced": True, "kind": kind, "verbs": ["get"]} for name in names]
    return {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": f"{group}/{version}", "resources": items}


def custom(version, kind, names, metric, value):
    def item(name):
        api_version = "/v1" if kind == "Pod" else "apps/v1"
        described = {"kind": kind, "namespace": "default", "name": name, "apiVersion": api_version}
        old, new = {"metricName": metric, "selector": None}, {"metric": {"name": metric, "selector": None}}
        return {"describedObject": described, "timestamp": now(), "value": value} | (
            old if version == "v1beta1" else new
        )

    items = [item(name) for name in names]
    return {"kind": "MetricValueList", "apiVersion": f"{CUSTOM}/{version}", "metadata": {}, "items": items}


def external(metric, value):
    items = [{"metricName": metric, "metricLabels": None, "timestamp": now(), "value": value}]
    return {"kind": "ExternalMetricValueList", "apiVersion": f"{EXTERNAL}/v1beta1", "metadata": {}, "items": items}


def answer(path, query):
    match path.split("/")[1:]:
        case ["apis", group, version]:
            return resources(group, version)
        case ["apis", "custom.metrics.k8s.io", version, "namespaces", "default", "pods", "*", "requests"]:
            if query.get("metricLabelSelector") == "verb=GET":
                # 4.5 requests a second, shared by the pods.
                pods = kubectl(
                    "get", "pods", "-l", query["labelSelector"], "-o=jsonpath={.items[*].metadata.name}"
                ).split()
                return custom(version, "Pod", pods, "requests", f"{4500 // max(len(pods), 1)}m")
        case ["apis", "custom.metrics.k8s.io", version, "namespaces", "default", "deployments.apps", name, "hits"]:
            return custom(version, "Deployment", [name], "hits", "25")
        case ["apis", "external.metrics.k8s.io", "v1beta1", "namespaces", "default", "s0-orders"]:
            if query.get("labelSelector") == "scaledobject.keda.sh/name=orders":
                return external("s0-orders", "7")
    return None


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        url = urlsplit(self.path)
        found = answer(url.path, dict(parse_qsl(url.query))) if self.headers["X-Remote-User"] else None
        missing = {"kind": "Status", "status": "Failure", "code": 404, "message": f"the adapter has no {self.path}"}
        body = json.dumps(found or missing).encode()
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def main():
    # The front proxy's CA comes from the ConfigMap that real adapters read.
    field = "-o=jsonpath={.data.requestheader-client-ca-file}"
    ca = kubectl("get", "configmap/extension-apiserver-authentication", "-n", "kube-system", field)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATE, KEY)
    tls.load_verify_locations(cadata=ca)
    tls.verify_mode = ssl.CERT_REQUIRED
    server = ThreadingHTTPServer((ADDRESS, int(PORT)), Handler)
    # The handshake is left to each connection's thread, so that a slow one delays no other.
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


main()
