apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, selector: {app: web}, ports: [{name: http, port: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: coredns}
spec:
  volumes: $VOLUMES
  containers:
  - name: coredns
    image: $IMAGE
    command: [coredns, -conf, /job/Corefile]
    volumeMounts: $MOUNTS
    readinessProbe: {httpGet: {path: /ready, port: 8181}, periodSeconds: 1}
