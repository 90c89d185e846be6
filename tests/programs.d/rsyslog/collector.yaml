apiVersion: v1
kind: Pod
metadata: {name: collector}
spec:
  volumes: $VOLUMES
  containers:
  - name: rsyslog
    image: $IMAGE
    volumeMounts: $MOUNTS
    command:
    - sh
    - -c
    - cd $PREFIX/usr; libraries=$(echo $PWD/lib/*-linux-gnu); LD_LIBRARY_PATH=$libraries exec sbin/rsyslogd -n -iNONE -M $libraries/rsyslog -f /job/rsyslog.conf
