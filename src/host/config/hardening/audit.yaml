# Records who changed what, and who entered a container. It has no content of objects.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  userGroups: ["system:nodes", "system:serviceaccounts"]
- level: None
  users: ["system:kube-controller-manager", "system:kube-scheduler", "system:kube-proxy"]
- level: None
  resources: [{group: authentication.k8s.io}, {group: authorization.k8s.io}]
# Requests without credentials are left out, so that a stranger cannot push the others out of the log.
- level: Metadata
  userGroups: ["system:authenticated"]
  verbs: [create, update, patch, delete, deletecollection]
- level: Metadata
  userGroups: ["system:authenticated"]
  resources: [{group: "", resources: [pods/exec, pods/attach, pods/portforward]}]
