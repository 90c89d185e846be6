# A parallel update and scale-down with pods that are slow to terminate.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: StatefulSet/sts, image: stuck, spec: {replicas: 3, podManagementPolicy: Parallel}, metadata: {finalizers: [example.com/hold]}}
- {patch: StatefulSet/sts, image: v2, spec: {replicas: 2}}
- {report: Pod/sts-2, state: failed}
- {report: Pod/sts-1, state: failed}
- {report: Pod/sts-0, state: failed}
- {delete: StatefulSet/sts}
