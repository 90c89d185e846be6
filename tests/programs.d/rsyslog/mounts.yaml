# The node's links to the log files, and the files that they point to.
spec:
  nodeName: $NODE
  volumes:
  - {name: links, hostPath: {path: $FOLDER/containers}}
  - {name: logs, hostPath: {path: $FOLDER/pods-log}}
  containers:
  - name: rsyslog
    volumeMounts:
    - {name: links, mountPath: /var/log/containers}
    - {name: logs, mountPath: $FOLDER/pods-log}
