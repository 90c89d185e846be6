# The API of volume snapshots, with the fields of its version v1 and without their descriptions.
# `trireme volume enable-snapshots` creates those that the cluster lacks. The official definitions can replace them.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshotclasses.snapshot.storage.k8s.io
  annotations:
    api-approved.kubernetes.io: unapproved, a subset of the definition that the project external-snapshotter publishes
spec:
  group: snapshot.storage.k8s.io
  scope: Cluster
  names: {kind: VolumeSnapshotClass, plural: volumesnapshotclasses, shortNames: [vsclass]}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Driver, type: string, jsonPath: .driver}
    - {name: DeletionPolicy, type: string, jsonPath: .deletionPolicy}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [driver, deletionPolicy]
        properties:
          driver: {type: string}
          deletionPolicy: {type: string, enum: [Delete, Retain]}
          parameters: {type: object, additionalProperties: {type: string}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshotcontents.snapshot.storage.k8s.io
  annotations:
    api-approved.kubernetes.io: unapproved, a subset of the definition that the project external-snapshotter publishes
spec:
  group: snapshot.storage.k8s.io
  scope: Cluster
  names: {kind: VolumeSnapshotContent, plural: volumesnapshotcontents, shortNames: [vsc]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: ReadyToUse, type: boolean, jsonPath: .status.readyToUse}
    - {name: DeletionPolicy, type: string, jsonPath: .spec.deletionPolicy}
    - {name: Driver, type: string, jsonPath: .spec.driver}
    - {name: VolumeSnapshot, type: string, jsonPath: .spec.volumeSnapshotRef.name}
    - {name: Namespace, type: string, jsonPath: .spec.volumeSnapshotRef.namespace}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [driver, deletionPolicy, source, volumeSnapshotRef]
            properties:
              driver: {type: string}
              deletionPolicy: {type: string, enum: [Delete, Retain]}
              sourceVolumeMode: {type: string}
              volumeSnapshotClassName: {type: string}
              source:
                type: object
                minProperties: 1
                maxProperties: 1
                x-kubernetes-validations: [{rule: self == oldSelf, message: the source is immutable}]
                properties:
                  volumeHandle: {type: string}
                  snapshotHandle: {type: string}
              volumeSnapshotRef:
                type: object
                required: [namespace, name]
                properties:
                  apiVersion: {type: string}
                  kind: {type: string}
                  namespace: {type: string}
                  name: {type: string}
                  uid: {type: string}
                  resourceVersion: {type: string}
                  fieldPath: {type: string}
          status:
            type: object
            properties:
              readyToUse: {type: boolean}
              snapshotHandle: {type: string}
              volumeGroupSnapshotHandle: {type: string}
              creationTime: {type: integer, format: int64}
              restoreSize: {type: integer, format: int64, minimum: 0}
              error:
                type: object
                properties:
                  message: {type: string}
                  time: {type: string, format: date-time}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshots.snapshot.storage.k8s.io
  annotations:
    api-approved.kubernetes.io: unapproved, a subset of the definition that the project external-snapshotter publishes
spec:
  group: snapshot.storage.k8s.io
  scope: Namespaced
  names: {kind: VolumeSnapshot, plural: volumesnapshots, shortNames: [vs]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: ReadyToUse, type: boolean, jsonPath: .status.readyToUse}
    - {name: SourcePVC, type: string, jsonPath: .spec.source.persistentVolumeClaimName}
    - {name: RestoreSize, type: string, jsonPath: .status.restoreSize}
    - {name: SnapshotContent, type: string, jsonPath: .status.boundVolumeSnapshotContentName}
    - {name: CreationTime, type: date, jsonPath: .status.creationTime}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [source]
            properties:
              volumeSnapshotClassName: {type: string, minLength: 1}
              source:
                type: object
                minProperties: 1
                maxProperties: 1
                x-kubernetes-validations: [{rule: self == oldSelf, message: the source is immutable}]
                properties:
                  persistentVolumeClaimName: {type: string}
                  volumeSnapshotContentName: {type: string}
          status:
            type: object
            properties:
              readyToUse: {type: boolean}
              boundVolumeSnapshotContentName: {type: string}
              volumeGroupSnapshotName: {type: string}
              creationTime: {type: string, format: date-time}
              restoreSize: {x-kubernetes-int-or-string: true}
              error:
                type: object
                properties:
                  message: {type: string}
                  time: {type: string, format: date-time}
