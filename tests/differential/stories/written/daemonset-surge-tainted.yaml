# A surge while a node accepts no new pod.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: DaemonSet/ds, spec: {updateStrategy: {rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}}}}
- {taint: Node/$n1, key: a, effect: NoSchedule}
- {patch: DaemonSet/ds, image: v2}
- {untaint: Node/$n1, key: a}
