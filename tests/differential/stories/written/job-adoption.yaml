# A Job that takes over the pods of a deleted one.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: Job/job, spec: {manualSelector: true, selector: {matchLabels: {app: job}}, completions: 4, parallelism: 2}}
- {report: Pod/job#0, state: succeeded}
- {report: Pod/job#0, state: failed}
- {delete: Job/job, propagationPolicy: Orphan}
- {create: Job/job, spec: {manualSelector: true, selector: {matchLabels: {app: job}}, parallelism: 3}}
- {patch: Job/job, spec: {suspend: true}}
