# Local volumes with a standby on another node, a few seconds behind: see docs/standbys.md.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: replicated
  annotations:
    trireme.io/standby: "true"
provisioner: trireme.io/local
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
