"""Reduces the two timelines of a case to what must be equal."""

import re

from cluster import Json

Timeline = dict[str, list[str]]
# Kubernetes' kubelet polls the runtime and merges updates, so it may skip a container's first state and these,
# unless they are the last. A `wait` still compares them.
SKIPPABLE = re.compile(
    r" run \d+: (running|terminated|waiting (ErrImagePull|ImagePullBackOff|CrashLoopBackOff|\w+Error))"
    r"|^phase Running|^Initialized (False ContainersNotInitialized|True)$|^(Containers)?Ready (True|False ContainersNotReady)"
    r"|^PodReadyToStartContainers (True|False)|^PodResizeInProgress True$"
)


def view(own: Timeline, other: Timeline) -> Json:
    """Returns, for each track of either side, the order of the shared states and the states that only `own` has."""
    return {track: _track(track, own.get(track, []), other.get(track, [])) for track in own | other}


def _track(name: str, own: list[str], other: list[str]) -> Json:
    def may_be_skipped(state: str) -> bool:
        is_last = state == own[-1] and state.startswith(("run ", "finally "))
        is_first = state == own[0] and state.startswith("run 0: waiting")
        return not is_last and (is_first or bool(SKIPPABLE.search(f"{name} {state}")))

    alone = {state: "shown" for state in own if state not in other and not may_be_skipped(state)}
    return alone | {"order": "; ".join(state for state in own if state in other)}
