apiVersion: v1
kind: Pod
spec:
  volumes: $VOLUMES
  containers:
  - name: spark
    volumeMounts: $MOUNTS
    env: [{name: JAVA_HOME, value: $PREFIX/lib/jvm}]
