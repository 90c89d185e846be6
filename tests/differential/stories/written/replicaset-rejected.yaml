# A ReplicaSet whose first pods the kubelet rejects.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: ReplicaSet/rs, image: refused, spec: {replicas: 1}}
- {patch: Pod/rs#-1, metadata: {labels: {app: stray}}}
- {patch: ReplicaSet/rs, image: v2, spec: {replicas: 3}}
- {patch: ReplicaSet/rs, spec: {replicas: 1}}
