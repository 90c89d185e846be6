"""Differences that Kubernetes also shows against itself. Replays dismiss most races, but not those with few outcomes."""

import re

from cluster import Json
from difference import Difference

from stories.story import dig

# Reasons of events that report a lost race or a retry, and so depend on timing.
RACY_EVENTS = {
    "CIDRAssignmentFailed",
    "FailedDelete",
    "FailedToCreateEndpoint",
    "FailedToUpdateEndpoint",
    "FailedToUpdateEndpointSlices",
    "FailedUpdate",
}
QUOTA = re.compile(r"exceeded quota: ([^,]+),")


def is_race(difference: Difference, upstream: Json, ours: Json) -> bool:
    """`upstream` and `ours` are the trees that were compared."""
    return any(rule(difference, [upstream, ours]) for rule in (_lost_write, _missing_job, _quota, _last_owners))


def _lost_write(difference: Difference, _: list[Json]) -> bool:
    return difference.path.startswith("/events/") and difference.path.rpartition(" ")[2] in RACY_EVENTS


def _missing_job(difference: Difference, sides: list[Json]) -> bool:
    """Kubernetes' CronJob controller may miss a Job that it has just deleted itself. Trireme's must not."""
    found = re.fullmatch(r"/events/(CronJob/.*)/Normal MissingJob", difference.path)
    deleted = found and all(dig(side, "events", f"{found[1]}/Normal SuccessfulDelete") for side in sides)
    return bool(deleted and difference.upstream)


def _quota(difference: Difference, _: list[Json]) -> bool:
    """A refusal names any one of the exceeded quotas."""
    first, second = (QUOTA.search(str(value)) for value in (difference.upstream, difference.ours))
    return bool(difference.path.endswith("/message") and first and second and first[1] != second[1])


def _last_owners(difference: Difference, sides: list[Json]) -> bool:
    """An object whose owners are deleted together keeps the references to those that were noticed last."""
    found = re.match(r"/(\w+/[^/]+)/metadata/ownerReferences", difference.path)

    def is_collected(side: Json, name: str) -> bool:
        owners = dig(side, name, "metadata", "ownerReferences")
        is_deleted = owners and dig(side, name, "metadata", "deletionTimestamp")
        return bool(is_deleted) and not any(f"{owner['kind']}/{owner['name']}" in side for owner in owners)

    is_choice = re.search(r"/ownerReferences(/\d+/(name|blockOwnerDeletion))?$", difference.path)
    return bool(found and is_choice and all(is_collected(side, found[1]) for side in sides))
