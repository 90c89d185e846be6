# An empty namespace that a finalizer of its own keeps.
- {patch: Namespace/$ns, metadata: {finalizers: [example.com/hold]}}
- {delete: Namespace/$ns}
- {wait: 8}
