# Patroni writes the primary's address into this Service's Endpoints.
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {ports: [{name: postgresql, port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db, cluster-name: db}}
    spec:
      securityContext: {runAsUser: 1000}
      volumes: $VOLUMES
      containers:
      - name: patroni
        image: $IMAGE
        command: [patroni, /job/patroni.yml]
        volumeMounts: $MOUNTS
        readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 2}
        env:
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
