"""A webhook server that records its calls, and answers as the current step says."""

import base64
import ctypes
import json
import os
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

from cluster import Failure, Json

CLONE_NEWNET = 0x40000000
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


@dataclass(frozen=True)
class Call:
    hook: str
    query: str
    review: Json

    @property
    def old_metadata(self) -> Json:
        return (self.review["request"].get("oldObject") or {}).get("metadata", {})


class Webhook(ThreadingHTTPServer):
    """Listens on the loopback address of a network namespace. The path of a call is the name of the hook."""

    request_queue_size = 64

    def __init__(self, namespace: Path) -> None:
        self.calls: list[Call] = []
        self.answers: Mapping[str, Json] = {}
        self.stopped = threading.Event()
        tls, certificate = _tls()
        self.bundle = base64.b64encode(certificate).decode()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(self._listen, namespace).result()
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def _listen(self, namespace: Path) -> None:
        """Moves the calling thread into the namespace for good. The socket stays there, whichever thread uses it."""
        with namespace.open() as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
                raise Failure(f"cannot enter {namespace}: {os.strerror(ctypes.get_errno())}")
        super().__init__(("127.0.0.1", 0), _Handler)

    def stop(self) -> None:
        self.stopped.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Webhook

    def handle(self) -> None:
        with suppress(OSError):  # An API server may drop its connection at any time.
            super().handle()

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        call = Call(url.path.strip("/"), url.query, json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.server.calls.append(call)
        answer = self.server.answers.get(call.hook, {})
        if isinstance(answer, list):
            number = sum(earlier.hook == call.hook for earlier in self.server.calls)
            answer = answer[min(number, len(answer)) - 1]
        if answer.get("hang"):
            self.server.stopped.wait()
            return
        body = answer.get("text", json.dumps(_response(call.review, answer))).encode()
        self.send_response(answer.get("code", 200))
        self.send_header("Content-Type", answer.get("type", "application/json"))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def _response(review: Json, answer: Mapping[str, Json]) -> Json:
    response = {"uid": review["request"]["uid"], "allowed": "deny" not in answer}
    if "deny" in answer:
        response["status"] = answer["deny"]
    if "patch" in answer:
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(answer["patch"]).encode()).decode()}
    whole = {"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response | answer.get("set", {})}
    return whole | answer.get("review", {})


def _tls() -> tuple[ssl.SSLContext, bytes]:
    with tempfile.TemporaryDirectory() as folder:
        key, certificate = Path(folder, "key"), Path(folder, "certificate")
        names = ("-subj", "/CN=webhook", "-addext", "subjectAltName=IP:127.0.0.1")
        _openssl("req", "-x509", *NEW_KEY, *names, "-days", "1", "-keyout", str(key), "-out", str(certificate))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        return context, certificate.read_bytes()


def signing_request(subject: str) -> str:
    """Returns the `spec.request` of a CertificateSigningRequest."""
    return base64.b64encode(_openssl("req", "-new", *NEW_KEY, "-keyout", os.devnull, "-subj", subject)).decode()


def _openssl(*arguments: str) -> bytes:
    return subprocess.run(("openssl", *arguments), capture_output=True, check=True).stdout
