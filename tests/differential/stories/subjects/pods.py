"""The lives of the pods of any workload, and bare pods."""

from stories.story import Step
from stories.subjects.draft import Draft, Subject, nothing


def _relabel(d: Draft) -> list[Step]:
    """Releases a pod from its owner, and perhaps offers it again."""
    app, stray = d.app(), f"stray{d.serial()}"
    release = {"patch": d.pod(app), "metadata": {"labels": {"app": stray}}}
    return [release, {"patch": f"Pod/{stray}#0", "metadata": {"labels": {"app": app}}}][: d.pick(1, 2)]


def _hold(d: Draft) -> list[Step]:
    """A finalizer keeps a deleted pod for a while."""
    app = d.app()
    return [
        {"patch": f"Pod/{app}#0", "metadata": {"finalizers": ["example.com/hold"]}},
        {"delete": f"Pod/{app}#0"},
        {"patch": f"Pod/{app}#all", "metadata": {"finalizers": None}},
    ]


PODS = Subject(
    nothing,
    [
        (3, lambda d: {"report": d.pod(), "state": "unready"}),
        (2, lambda d: {"report": f"Pod/{d.app()}#all", "state": "ready"}),
        (3, lambda d: {"report": d.pod(), "state": d.pick("failed", "failed", "succeeded")}),
        (3, lambda d: {"delete": d.pod(), **d.some(gracePeriodSeconds=[0])}),
        (1, lambda d: {"evict": d.pod()}),
        (2, _relabel),
        (1, _hold),
        (1, lambda d: d.create(f"Pod/p{d.serial()}", **d.some(image=["stuck", "refused", "unready"]))),
    ],
    (("deployments", "replicasets", "statefulsets", "daemonsets"), ()),
)
