scope: db
kubernetes: {use_endpoints: true, labels: {app: db}, ports: [{name: postgresql, port: 5432}]}
restapi: {listen: "0.0.0.0:8008"}
bootstrap:
  dcs: {synchronous_mode: true, loop_wait: 2}
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /tmp/data
  pg_hba: [host all all all trust, host replication all all trust]
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
