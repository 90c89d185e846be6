# A DaemonSet whose template names a node, or fits on none.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: DaemonSet/ds, pod: {nodeName: $n1}}
- {patch: DaemonSet/ds, pod: {nodeName: null}, slots: 30}
- {patch: DaemonSet/ds, slots: 1}
- {patch: DaemonSet/ds, image: stuck}
- {delete: Pod/ds#0}
- {patch: DaemonSet/ds, image: v2}
