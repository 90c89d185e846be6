"""One side of a comparison: a client for the API of a sandbox, and access to its hosts."""

import base64
import http.client
import json
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import yaml

ROOT = Path(__file__).resolve().parents[2]
MERGE_PATCH = "application/merge-patch+json"
TIMEOUT = 60.0

Json = Any


class Failure(Exception):
    """The comparison could not be made. This is not a difference."""


class Refused(Failure):
    """The API server answered with an error."""

    def __init__(self, request: str, code: int, body: Json) -> None:
        super().__init__(f"{request}: {code} {body.get('message') if isinstance(body, dict) else body}")
        self.code = code
        self.body = body


class Cluster:
    """A running sandbox. Each thread has its own connection.

    In a control run both sides are the same sandbox, so the names of namespaces and of objects without a namespace must
    contain `tag`, which is one letter.
    """

    def __init__(self, sandbox: str, tag: str) -> None:
        self.sandbox = sandbox
        self.tag = tag
        self.folder = (ROOT / ".sandbox" / sandbox).resolve()
        self.kubeconfig = self.folder / "admin.conf"
        if not self.kubeconfig.exists():
            raise Failure(f"the sandbox {sandbox} has no {self.kubeconfig}: start it with tests/differential/run")
        config = yaml.safe_load(self.kubeconfig.read_text())
        self._address = urlsplit(config["clusters"][0]["cluster"]["server"]).netloc
        self._tls = _tls(config["clusters"][0]["cluster"], config["users"][0]["user"])
        self._local = threading.local()

    def connect(self, timeout: float | None = TIMEOUT) -> http.client.HTTPSConnection:
        """Returns a new connection as the administrator."""
        return http.client.HTTPSConnection(self._address, context=self._tls, timeout=timeout)

    def send(
        self, method: str, path: str, body: Json = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, Json]:
        """Returns the status code and the body, which is text unless the server sent JSON."""
        content_type = MERGE_PATCH if method == "PATCH" else "application/json"
        all_headers = {"Content-Type": content_type, "User-Agent": "differential", **(headers or {})}
        connection = self._connection()
        try:
            connection.request(method, path, None if body is None else json.dumps(body), all_headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise Failure(f"{self.sandbox}: {method} {path}: {error!r}") from error
        self._local.used = time.monotonic()
        is_json = bool(text) and "json" in response.getheader("Content-Type", "")
        return response.status, json.loads(text) if is_json else text

    def call(self, method: str, path: str, body: Json = None, headers: Mapping[str, str] | None = None) -> Json:
        """Returns the body of a successful request, and raises `Refused` otherwise."""
        code, answer = self.send(method, path, body, headers)
        if code >= 300:
            raise Refused(f"{self.sandbox}: {method} {path}", code, answer)
        return answer

    def watch(self, path: str) -> Iterator[Json]:
        """Yields the events of a watch until the server ends it. `path` includes the query."""
        with closing(self.connect(timeout=None)) as connection:
            connection.request("GET", path, headers={"User-Agent": "differential"})
            response = connection.getresponse()
            if response.status != 200:
                raise Refused(f"{self.sandbox}: GET {path}", response.status, response.read().decode())
            yield from map(json.loads, response)

    def kubectl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs kubectl, whatever its exit code."""
        return _run("kubectl", "--kubeconfig", str(self.kubeconfig), *arguments)

    def on(self, host: str, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in the network namespace of a host, such as `m1` or `w1`, whatever its exit code."""
        return _run("nsenter", f"--net={self.namespace(host)}", *command)

    def namespace(self, host: str) -> Path:
        """Returns the file of a host's network namespace."""
        return Path(f"/run/netns/trireme-{self.sandbox}-{host}")

    def _connection(self) -> http.client.HTTPSConnection:
        if not hasattr(self._local, "connection"):
            self._local.connection = self.connect()
        elif time.monotonic() - getattr(self._local, "used", 0.0) > 5:
            self._local.connection.close()  # The server may have closed an idle connection.
        connection: http.client.HTTPSConnection = self._local.connection
        return connection


def wait[T](what: str, find: Callable[[], T | None], seconds: float = TIMEOUT) -> T:
    """Returns the first true result of `find`."""
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds:.0f} s for {what}")
        time.sleep(0.2)
    return found


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=TIMEOUT, check=False)


def _tls(cluster: Mapping[str, str], user: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    with tempfile.NamedTemporaryFile() as file:
        file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
        file.flush()
        context.load_cert_chain(file.name)
    return context
