"""The steps of a case. A step acts on one side, and may return a function that observes the outcome."""

import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from cluster import TIMEOUT, Json

from . import cases, statuses
from .machine import Machine
from .side import NUDGE, Side

STRATEGIC = {"Content-Type": "application/strategic-merge-patch+json"}
Observer = Callable[[], Json]


@dataclass
class Actor:
    """A side with its node, and how much of its history the waits have consumed."""

    side: Side
    machine: Machine
    position: int = 0

    def reached(self, words: str) -> Json:
        """Returns the pod in the last status of the first run of statuses that fit, or None if there is none yet."""
        wanted = words.split()
        events = {f"event={one['reason']}" for one in self.side.events()} if "event=" in words else set()
        is_gone, history = self.side.is_gone, list(self.side.history)
        found = None
        for position in range(self.position, len(history)):
            facts = statuses.words(history[position]) | events
            facts |= {"gone"} if is_gone and position == len(history) - 1 else set()
            if all((word.lstrip("!") in facts) != word.startswith("!") for word in wanted):
                found, self.position = history[position], position
            elif found:
                break
        return found

    def nudge(self) -> None:
        """Changes an annotation, because Kubernetes shows why a container waits only when it next looks at the pod."""
        annotations = {NUDGE: str(time.monotonic())}
        self.side.cluster.call("PATCH", self.side.path, {"metadata": {"annotations": annotations}})


def _patch(subresource: str) -> Callable[[Actor, Json], Observer]:
    def step(actor: Actor, patch: Json) -> Observer:
        return _answer(actor.side.cluster.send("PATCH", actor.side.path + subresource, patch, STRATEGIC))

    return step


def _debug(actor: Actor, container: Json) -> Observer:
    return _patch("/ephemeralcontainers")(actor, {"spec": {"ephemeralContainers": [cases.container(container)]}})


def _delete(actor: Actor, grace: int | None) -> Observer:
    return _answer(actor.side.cluster.send("DELETE", actor.side.path, {"gracePeriodSeconds": grace}))


def _answer(response: tuple[int, Json]) -> Observer:
    code, body = response
    return lambda: {"code": code, "message": body.get("message")}


def _logs(actor: Actor, query: str) -> Observer:
    def observe() -> Json:
        code, body = actor.side.cluster.send("GET", f"{actor.side.path}/log?{query}")
        return {"code": code, "body": body["message"] if isinstance(body, dict) else body}

    return observe


def _kubectl(actor: Actor, arguments: list[str]) -> Observer:
    done = actor.side.cluster.kubectl("--namespace", actor.side.namespace, *arguments)
    return lambda: _output(done)


def _exec(actor: Actor, script: str | dict[str, str]) -> Observer:
    [(name, text)] = ({"main": script} if isinstance(script, str) else script).items()
    return _kubectl(actor, ["exec", actor.side.name, "--container", name, "--", "sh", "-c", text])


def _shell(actor: Actor, script: str) -> Json:
    folder, namespace = actor.side.scratch, actor.side.cluster.namespace(cases.NODE)
    command = ["nsenter", f"--net={namespace}", "sh", "-c", script]
    return _output(subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT, check=False))


def _host(actor: Actor, script: str) -> Observer:
    output = _shell(actor, script)
    return lambda: output


def _output(done: subprocess.CompletedProcess[str]) -> Json:
    return {"code": done.returncode, "stdout": done.stdout, "stderr": done.stderr}


def _exit(actor: Actor, codes: dict[str, int]) -> None:
    for name, code in codes.items():
        actor.machine.exit(name, code)


# These concern both sides at once, so `play` has them.
WAITS = ("wait", "nudge", "sleep")
STEPS: dict[str, Callable[[Actor, Json], Observer | None]] = {
    "apply": lambda actor, given: actor.side.apply(given),
    "debug": _debug,
    "delete": _delete,
    "events": lambda actor, _: lambda: statuses.events(actor.side.neutral(actor.side.events())),
    "exec": _exec,
    "exit": _exit,
    "host": _host,
    "inspect": lambda actor, paths: lambda: actor.machine.inspect(paths or []),
    "killSandbox": lambda actor, _: actor.machine.kill_sandbox(),
    "kubectl": _kubectl,
    "logs": _logs,
    "patch": _patch(""),
    "read": lambda actor, script: lambda: _shell(actor, script),
    "remove": lambda actor, given: actor.side.remove(given),
    "resize": _patch("/resize"),
    "status": _patch("/status"),
}
