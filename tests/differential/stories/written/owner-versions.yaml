# References to a version that is no longer served, and owners of a kind that is unknown.
- {create: ReplicaSet/rs, spec: {replicas: 0}}
- {create: ConfigMap/a}
- {create: ConfigMap/old, owners: [{of: ReplicaSet/rs, apiVersion: apps/v1beta2}]}
- {create: ConfigMap/mixed, owners: [ConfigMap/a, {of: ReplicaSet/rs, kind: Widget}]}
- {delete: ConfigMap/a}
- {delete: ReplicaSet/rs}
