# Records the writes of people and applications, and their use of Secrets, ConfigMaps, containers and proxies.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: Metadata
  userGroups: ["system:authenticated"]
  resources: [{group: "", resources: [secrets, pods/exec, pods/attach, pods/portforward, pods/proxy, services/proxy]}]
- level: None
  userGroups: ["system:nodes", "system:serviceaccounts:kube-system"]
- level: None
  users: ["system:kube-controller-manager", "system:kube-scheduler", "system:kube-proxy"]
- level: None
  resources: [{group: coordination.k8s.io}, {group: authorization.k8s.io}, {group: events.k8s.io}, {group: "", resources: [events]}]
- level: Metadata
  userGroups: ["system:authenticated"]
  verbs: [create, update, patch, delete, deletecollection]
# The masters poll their own ConfigMaps.
- level: None
  users: [kubernetes-admin]
  namespaces: [kube-system, kube-public]
- level: Metadata
  userGroups: ["system:authenticated"]
  resources: [{group: "", resources: [configmaps]}]
