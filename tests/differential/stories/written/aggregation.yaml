# Aggregated ClusterRoles.
- {create: ClusterRole/$a, metadata: {labels: {to: $all}}, rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}
- {create: ClusterRole/$all, metadata: {labels: {to: $all}}, rules: [{nonResourceURLs: [/x], verbs: [get]}], aggregationRule: {clusterRoleSelectors: [{matchLabels: {to: $all}}, {matchLabels: {app: $b}}]}}
- {create: ClusterRole/$b, metadata: {labels: {to: $all}}, rules: [{apiGroups: [''], resources: [pods], verbs: [get]}, {apiGroups: [''], resources: [pods], verbs: [list]}]}
- {create: ClusterRole/$top, aggregationRule: {clusterRoleSelectors: [{matchLabels: {app: $all}}]}}
- {delete: ClusterRole/$b}
- {patch: ClusterRole/$a, metadata: {labels: {to: null}}}
