# Deleted pods in a stuck rollout whose strategy has no `rollingUpdate`.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: StatefulSet/sts, spec: {replicas: 3, updateStrategy: {type: RollingUpdate}}}
- {patch: StatefulSet/sts, image: unready}
- {delete: Pod/sts-0}
- {delete: Pod/sts-1}
- {patch: StatefulSet/sts, spec: {replicas: 1}}
- {report: Pod/sts#all, state: ready}
