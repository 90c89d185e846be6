# The default class for snapshots of local volumes.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: local
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: trireme.io/local
deletionPolicy: Delete
---
# Lets those who may edit a namespace take snapshots of its claims.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: trireme:volume-snapshots
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
