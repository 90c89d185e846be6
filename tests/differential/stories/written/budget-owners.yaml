# A terminating budget for pods with and without a scalable controller.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: PodDisruptionBudget/pdb, metadata: {finalizers: [example.com/hold]}, spec: {selector: {}, maxUnavailable: 1}}
- {create: Pod/bare}
- {create: Deployment/web, image: stuck, spec: {replicas: 2}}
- {delete: PodDisruptionBudget/pdb}
- {evict: Pod/web#0}
- {create: Job/job}
- {evict: Pod/bare}
