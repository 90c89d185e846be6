# The pods of a deleted namespace end before its other content is deleted.
- {create: Node/$n1}
- {create: Pod/p, image: stuck}
- {create: Service/svc}
- {delete: Namespace/$ns}
- {report: Pod/p, state: failed}
