"""A pod returns a result, a second pod prints it, a third one fails, and a Job runs because of that failure."""

import os

from airflow.providers.cncf.kubernetes.operators.job import KubernetesJobOperator
from airflow.providers.cncf.kubernetes.operators.pod import KubernetesPodOperator
from airflow.sdk import DAG


def task(operator, name, script, **options):
    place = {"namespace": os.environ["NAMESPACE"], "config_file": os.environ["KUBECONFIG"], "in_cluster": False}
    return operator(task_id=name, name=name, image="demo.local/web:1", cmds=["sh", "-c", script], **place, **options)


with DAG("tasks"):
    (
        task(KubernetesPodOperator, "compute", "echo $((6 * 7)) >/airflow/xcom/return.json", do_xcom_push=True)
        >> task(KubernetesPodOperator, "print", "echo the answer is {{ ti.xcom_pull('compute') }}")
        >> task(KubernetesPodOperator, "fail", "exit 3")
        >> task(KubernetesJobOperator, "mend", "true", trigger_rule="all_failed", wait_until_job_complete=True)
    )
