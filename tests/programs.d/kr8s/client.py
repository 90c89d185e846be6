"""Uses the Deployment web through kr8s."""

from urllib.request import urlopen

import kr8s
from kr8s.objects import Deployment

pods = list(kr8s.get("pods", label_selector={"app": "web"}))
assert len(pods) == 2, pods
pod = pods[0]
assert pod.exec(["hostname"]).stdout.decode().strip() == pod.name
with pod.portforward(8080, local_port="auto") as port, urlopen(f"http://127.0.0.1:{port}") as answer:
    assert answer.read().decode().strip() == f"web:1 {pod.name}"
web = Deployment.get("web")
web.scale(3)
web.wait("jsonpath='{.status.readyReplicas}'=3", timeout=180)
