"""Jobs and CronJobs."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

JOB = "Job/job"
CRON_JOB = "CronJob/cron"


def _failure_policy(d: Draft, actions: list[str]) -> Json:
    codes = {"operator": d.pick("In", "NotIn"), "values": [42], **d.some(containerName=["c"])}
    by_code = {"action": d.pick(*actions), "onExitCodes": codes}
    by_condition = {"action": d.pick(*actions), "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
    return {"rules": d.pick([by_code], [by_condition, by_code])}


def _job(d: Draft) -> Step:
    spec = {"parallelism": d.pick(1, 2, 3)} | d.some(0.7, completions=[1, 3, 4], backoffLimit=[0, 1, 2])
    spec |= d.some(0.15, suspend=[True], ttlSecondsAfterFinished=[0, 3], podReplacementPolicy=["Failed"])
    spec |= d.some(0.05, managedBy=["example.com/other", "kubernetes.io/job-controller"], activeDeadlineSeconds=[0])
    spec |= d.pick({}, {}, {}, {"manualSelector": True, "selector": {"matchLabels": {"app": "job"}}})
    actions = ["FailJob", "Ignore", "Count"]
    if d.pick(True, False):
        spec |= {"completionMode": "Indexed", "completions": d.pick(2, 3, 4)}
        rules = [{"succeededCount": 2}, {"succeededIndexes": "0"}, {"succeededIndexes": "0-1", "succeededCount": 1}]
        spec |= d.some(successPolicy=[{"rules": [rule]} for rule in rules], backoffLimitPerIndex=[0, 1])
        if "backoffLimitPerIndex" in spec:
            spec |= d.some(maxFailedIndexes=[0, 1])
            actions.append("FailIndex")
    spec |= d.some(podFailurePolicy=[_failure_policy(d, actions)])
    restarts = not spec.keys() & {"podFailurePolicy", "backoffLimitPerIndex"}
    pod = d.some(0.3 * restarts, restartPolicy=["OnFailure"])
    return d.create(JOB, spec=spec, pod=pod, **d.some(0.2, image=["stuck", "failed", "succeeded", "unready"]))


JOBS = Subject(
    _job,
    [
        (5, lambda d: {"report": d.pod("job"), "state": "succeeded"}),
        (4, lambda d: {"report": d.pod("job"), "state": "failed", "exitCode": d.pick(1, 42)}),
        (1, lambda d: {"report": d.pod("job"), "state": "unready", "restarts": d.pick(1, 2)}),
        (2, lambda d: {"patch": JOB, "spec": {"suspend": d.pick(True, False)}}),
        (2, lambda d: {"patch": JOB, "spec": {"parallelism": d.pick(0, 1, 3)}}),
        (1, lambda d: {"patch": JOB, "spec": dict.fromkeys(["parallelism", "completions"], d.pick(1, 2, 4))}),
        (1, lambda d: {"patch": JOB, "spec": {"activeDeadlineSeconds": d.pick(1, 3600)}}),
        (1, lambda d: {"patch": JOB, "spec": {d.pick("backoffLimit", "ttlSecondsAfterFinished"): d.pick(0, 3)}}),
        (1, lambda d: {d.pick("delete", "evict"): d.pod("job")}),
    ],
    ((), ("owners",)),
)


def _cron_job(d: Draft) -> Step:
    spec = d.some(
        concurrencyPolicy=["Forbid", "Replace"],
        successfulJobsHistoryLimit=[0, 1],
        failedJobsHistoryLimit=[0],
        timeZone=["Asia/Tokyo"],
    )
    spec |= d.some(0.15, suspend=[True], startingDeadlineSeconds=[60])
    return d.create(CRON_JOB, spec={**spec, "jobTemplate": {"spec": {"backoffLimit": 0}}})


def _miss(_: Draft) -> Step:
    """A last run in the past makes the run of this year overdue."""
    return {"patch": CRON_JOB, "status": {"lastScheduleTime": "2020-01-01T00:00:00Z"}}


def _by_hand(d: Draft) -> Step:
    owner = {"of": CRON_JOB, "controller": True}
    return {"create": f"Job/manual{d.serial()}", "owners": [owner], "image": d.pick("succeeded", "v1")}


CRON_JOBS = Subject(
    lambda d: [_cron_job(d), _miss(d)],
    [
        (2, _miss),
        (2, _by_hand),
        (3, lambda d: {"report": d.pod("cron"), "state": d.pick("succeeded", "failed")}),
        (2, lambda d: {"patch": CRON_JOB, "spec": {"suspend": d.pick(True, False)}}),
        (1, lambda d: {"patch": CRON_JOB, "spec": {"successfulJobsHistoryLimit": d.pick(0, 1)}}),
        (1, lambda d: {"patch": CRON_JOB, "spec": {"failedJobsHistoryLimit": d.pick(0, 1)}}),
        (1, lambda d: {"patch": CRON_JOB, "spec": {"concurrencyPolicy": d.pick("Allow", "Forbid", "Replace")}}),
        (1, lambda d: {"patch": CRON_JOB, "spec": {"startingDeadlineSeconds": None}}),
    ],
    ((), ("owners",)),
)
