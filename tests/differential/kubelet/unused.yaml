# The fields of a pod's spec that the catalog does not use, by reason. The fields inside them are left out too.
The API server refuses them in an ephemeral container:
  - EphemeralContainer.lifecycle
  - EphemeralContainer.livenessProbe
  - EphemeralContainer.ports
  - EphemeralContainer.readinessProbe
  - EphemeralContainer.resizePolicy
  - EphemeralContainer.resources
  - EphemeralContainer.restartPolicy
  - EphemeralContainer.restartPolicyRules
  - EphemeralContainer.startupProbe
They are alpha in Kubernetes 1.35, so its API server drops them:
  - Lifecycle.stopSignal
  - PodSpec.workloadRef
They need a driver that allocates devices:
  - PodSpec.resourceClaims
  - ResourceRequirements.claims
