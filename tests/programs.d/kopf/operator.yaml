apiVersion: kopf.dev/v1
kind: KopfPeering
metadata: {name: default}
---
apiVersion: v1
kind: Pod
metadata: {name: operator}
spec:
  volumes: $VOLUMES
  containers:
  - name: operator
    image: $IMAGE
    volumeMounts: $MOUNTS
    env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]
    command:
    - sh
    - -ec
    - |
      openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=operator -addext subjectAltName=IP:$(POD_IP) -keyout key.pem -out cert.pem
      exec kopf run --namespace program-kopf --peering default /job/handlers.py
