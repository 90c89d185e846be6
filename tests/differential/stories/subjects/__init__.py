"""Generates a story from a seed and the tables of the subjects."""

from collections.abc import Sequence

from stories.story import Step, Story
from stories.subjects import (
    budgets,
    daemonsets,
    jobs,
    nodes,
    owners,
    pods,
    quotas,
    replicas,
    scheduling,
    services,
    statefulsets,
    volumes,
)
from stories.subjects.draft import Draft, Subject

MOVES = 7
SUBJECTS: dict[str, Subject] = {
    "deployments": replicas.DEPLOYMENTS,
    "replicasets": replicas.REPLICA_SETS,
    "statefulsets": statefulsets.STATEFUL_SETS,
    "daemonsets": daemonsets.DAEMON_SETS,
    "jobs": jobs.JOBS,
    "cronjobs": jobs.CRON_JOBS,
    "pods": pods.PODS,
    "services": services.SERVICES,
    "nodes": nodes.NODES,
    "taints": nodes.TAINTS,
    "scheduling": scheduling.SCHEDULING,
    "preemption": scheduling.PREEMPTION,
    "budgets": budgets.BUDGETS,
    "quotas": quotas.QUOTAS,
    "volumes": volumes.VOLUMES,
    "owners": owners.OWNERS,
    "garbage": owners.GARBAGE,
}


def generate(seed: int, among: Sequence[str] | None = None) -> tuple[str, Story]:
    """Returns the main subject and the steps. Consecutive seeds take the subjects in turn."""
    names = list(among or SUBJECTS)
    name = names[(seed - 1) % len(names)]
    main, draft = SUBJECTS[name], Draft(seed)
    before, after = ([SUBJECTS[draft.pick(*group)]] if group else [] for group in main.company)
    draft.steps += [{"create": f"Node/{node}", "together": True} for node in draft.nodes]
    del draft.steps[-1]["together"]
    for subject in [*before, main, *after]:
        draft.steps.extend(_listed(subject.opening(draft)))
    for _ in range(MOVES):
        weights, moves = zip(*draft.pick(main, main, *before, *after).moves, strict=True)
        draft.steps += _listed(draft.random.choices(moves, weights)[0](draft))
    return name, draft.steps


def _listed(steps: Step | list[Step]) -> list[Step]:
    return steps if isinstance(steps, list) else [steps]
