# The deletion of a namespace whose content lingers.
- {create: ConfigMap/held, metadata: {finalizers: [example.com/hold, example.com/other]}}
- {create: Service/svc, metadata: {finalizers: [example.com/hold]}}
- {create: ReplicaSet/rs, spec: {replicas: 0}, metadata: {finalizers: [example.com/hold]}}
- {delete: Namespace/$ns}
- {patch: ConfigMap/held, metadata: {finalizers: null}}
