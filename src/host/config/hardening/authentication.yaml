# Load balancers and joining hosts have no credentials. All other anonymous requests get 401, whatever RBAC grants.
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
anonymous:
  enabled: true
  conditions:
  - path: /healthz
  - path: /livez
  - path: /readyz
  - path: /version
  - path: /api/v1/namespaces/kube-public/configmaps/cluster-info
