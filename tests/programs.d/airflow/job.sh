# Sourced, not run. Airflow runs tasks as pods and as a Job, with their logs, results and failures.
pypi=(apache-airflow-core==3.3.2 apache-airflow-providers-cncf-kubernetes)

job() {
    export AIRFLOW_HOME=$PWD AIRFLOW__CORE__DAGS_FOLDER=$PWD/dags AIRFLOW__CORE__LOAD_EXAMPLES=false
    export AIRFLOW_CONN_KUBERNETES_DEFAULT='{"conn_type": "kubernetes", "extra": {"xcom_sidecar_container_image": "demo.local/web:1"}}'
    airflow db migrate
    airflow dags test tasks 2>&1 | tee output
    grep '\[base\] the answer is 42' output
    grep -E 'DagRun Finished.*state=success' output
    prints 'successful=1' kubectl get jobs --output 'jsonpath=successful={.items[0].status.succeeded}'
}
