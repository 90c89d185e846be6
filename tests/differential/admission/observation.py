"""Turns the answer to a request and the webhook calls that it caused into a tree that can be compared."""

import http.client
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cluster import Json

from .webhook import Call

# Values that differ from run to run, as patterns for JSON text. UIDs that start with zeros and times before 2010 are
# given by scenarios, and stay.
VOLATILE = [
    (r"(?!00000000)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"20[1-9]\d-\d\d-\d\dT[\d:.]+Z", "TIME"),
    (r'(?<="resourceVersion": ")\d\d+', "VERSION"),
    (r"(?<=in record \()\d+|(?<=object meta: )\d+", "VERSION"),
    (r"(generated|kube-api-access)-[a-z0-9]{5}", r"\1-SUFFIX"),
    (r"ey[\w-]+\.[\w-]+\.[\w-]+", "TOKEN"),
    (r'(?<="clusterIP": ")[\d.]+|(?<="clusterIPs": \[")[\d.]+', "ADDRESS"),
    (r'(?<="nodePort": )\d+', "1"),
]
DESCRIPTION = re.compile(r".* with binding 'PREFIX-describe': (\S+) is ?(.*)")


@dataclass(frozen=True)
class Answer:
    code: int
    body: Json
    warnings: list[str]
    retry_after: str | None

    @staticmethod
    def read(response: http.client.HTTPResponse) -> Answer:
        text = response.read().decode()
        is_json = bool(text) and "json" in response.getheader("Content-Type", "")
        warnings = [json.loads(header.removeprefix("299 - ")) for header in response.headers.get_all("Warning", [])]
        return Answer(
            response.status, json.loads(text) if is_json else text, warnings, response.getheader("Retry-After")
        )


def of(answer: Answer, calls: Sequence[Call], hidden: Mapping[str, str]) -> Json:
    """`hidden` maps texts that are particular to this side to their replacements."""
    tree = {
        "code": answer.code,
        "result" if answer.code < 400 else "error": answer.body,
        "warnings": answer.warnings,
        "retry-after": answer.retry_after,
        "calls": _order(calls),
        "reviews": _reviews(calls),
    }
    text = json.dumps(tree)
    for old, new in hidden.items():
        text = text.replace(old, new)
    for pattern, new in VOLATILE:
        text = re.sub(pattern, new, text)
    seen = json.loads(text, object_hook=_sort_managers)
    warnings = seen["warnings"]
    seen["policy"] = {
        match[1]: " ".join(sorted(match[2].split())) for match in map(DESCRIPTION.match, warnings) if match
    }
    seen["warnings"] = [text for text in warnings if not DESCRIPTION.match(text)]
    return seen


def _sort_managers(value: dict[str, Json]) -> dict[str, Json]:
    """Servers sort managedFields by time, in whole seconds."""
    if isinstance(value.get("managedFields"), list):
        value["managedFields"].sort(key=lambda entry: json.dumps(entry, sort_keys=True))
    return value


def _order(calls: Sequence[Call]) -> str:
    """The order of the calls for each object. Validating webhooks run in parallel, so they are sorted by name."""

    def key(call: Call) -> tuple[str, str]:
        return _old_name(call), call.hook if call.hook.startswith("validate") else ""

    return " ".join(call.hook for call in sorted(calls, key=key))


def _reviews(calls: Sequence[Call]) -> dict[str, Json]:
    counts: Counter[str] = Counter()
    reviews = {}
    for call in sorted(calls, key=_old_name):
        counts[call.hook] += 1
        reviews[f"{call.hook}#{counts[call.hook]}"] = {**call.review, "query": call.query}
    return reviews


def _old_name(call: Call) -> str:
    return str(call.old_metadata.get("name", ""))
