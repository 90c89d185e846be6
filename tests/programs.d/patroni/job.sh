# Sourced, not run. Patroni runs three members of PostgreSQL, and elects a new primary through the API.
conda=(postgresql=15) pypi=('patroni[kubernetes]==4.1.5' psycopg2-binary)

sql() { # sql POD STATEMENT: runs it on the primary, through the Service
    kubectl exec "$1" --container patroni -- psql --host db --username postgres --tuples-only --no-align --command "$2"
}

primary() {
    kubectl get pods --selector role=primary --output name
}

job() {
    local first witness
    prepare_pods
    kubectl apply --filename members.yaml
    kubectl rollout status statefulset/db --timeout 5m
    eventually prints pod/db primary
    first=$(primary)
    witness=$(kubectl get pods --selector role=replica --output 'jsonpath={.items[0].metadata.name}')
    eventually prints '^1$' sql "$witness" "select count(*) from pg_stat_replication where sync_state = 'sync'"
    # Only the standby that is named here may be promoted. Patroni names it some seconds after PostgreSQL has begun to use it.
    eventually prints '^db-' kubectl get endpoints db-sync --output 'jsonpath={.metadata.annotations.sync_standby}'
    sql "$witness" 'create table numbers as select generate_series(1, 40) as number'
    kubectl delete "$first"
    eventually prints '^40$' sql "$witness" 'select count(*) from numbers'
    [ "$(primary)" != "$first" ]
    sql "$witness" 'insert into numbers values (41)'
    eventually prints '^41$' kubectl exec "$first" -- psql --host localhost --username postgres --tuples-only --no-align \
        --command 'select count(*) from numbers'
}
