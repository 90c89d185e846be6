image: {name: demo.local/dask, tag: "1"}
volumes: $VOLUMES
volumeMounts: $MOUNTS
