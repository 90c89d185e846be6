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
The compared release of Kubernetes lacks them, or has their gates off:
  - ConfigMapVolumeSource.defaultUser
  - DownwardAPIVolumeFile.user
  - DownwardAPIVolumeSource.defaultUser
  - EmptyDirVolumeSource.mode
  - GRPCAction.mode
  - HTTPGetAction.protocol
  - KeyToPath.user
  - Lifecycle.stopSignal
  - PodSpec.evictionResponders
  - PodSpec.schedulingGroup
  - PodSpec.workloadRef
  - ProjectedVolumeSource.defaultUser
  - SecretVolumeSource.defaultUser
  - ServiceAccountTokenProjection.user
  - VolumeMount.bindMountOptions
They need a driver that allocates devices:
  - PodSpec.resourceClaims
  - ResourceRequirements.claims
Kubernetes has removed or disabled their plug-ins, or redirects them to a cloud's CSI driver:
  - Volume.awsElasticBlockStore
  - Volume.azureDisk
  - Volume.azureFile
  - Volume.cephfs
  - Volume.cinder
  - Volume.flocker
  - Volume.gcePersistentDisk
  - Volume.gitRepo
  - Volume.glusterfs
  - Volume.photonPersistentDisk
  - Volume.portworxVolume
  - Volume.quobyte
  - Volume.rbd
  - Volume.scaleIO
  - Volume.storageos
  - Volume.vsphereVolume
Trireme does not support them, as docs/compatibility.md says:
  - Volume.fc
  - Volume.flexVolume
  - Volume.iscsi
  - VolumeProjection.clusterTrustBundle
  - VolumeProjection.podCertificate
It needs containerd 2.1:
  - Volume.image
Only controllers read them:
  - PersistentVolumeClaimSpec.dataSource
  - PersistentVolumeClaimSpec.dataSourceRef
  - PersistentVolumeClaimSpec.selector
  - PersistentVolumeClaimSpec.volumeAttributesClassName
  - PersistentVolumeClaimSpec.volumeMode
  - PersistentVolumeClaimTemplate.metadata
  - VolumeResourceRequirements.limits
