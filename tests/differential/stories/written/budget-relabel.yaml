# A pod leaves its budget, and nothing replaces it.
- {create: Node/$n1}
- {create: Pod/p}
- {create: PodDisruptionBudget/pdb, spec: {selector: {matchLabels: {app: p}}, minAvailable: 0}}
- {patch: Pod/p, metadata: {labels: {app: stray}}}
