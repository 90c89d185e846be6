# The deletion of a namespace whose content lingers.
- {create: Node/$n1}
- {create: Pod/p, image: stuck}
- {create: ConfigMap/held, metadata: {finalizers: [example.com/hold, example.com/other]}}
- {create: Service/svc}
- {delete: Namespace/$ns}
- {wait: 8}
- {report: Pod/p, state: failed}
- {wait: 20}
- {patch: ConfigMap/held, metadata: {finalizers: null}}
