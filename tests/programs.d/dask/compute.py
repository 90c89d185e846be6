"""Starts a Dask cluster through the operator, computes on one worker and on two, and deletes the cluster."""

import os

import yaml
from dask_kubernetes.operator import KubeCluster, make_cluster_spec

with open("values.yaml") as file:
    values = yaml.safe_load(file)
spec = make_cluster_spec("sum", image="demo.local/dask:1", n_workers=1)
for part in "scheduler", "worker":
    pod = spec["spec"][part]["spec"]
    pod["volumes"], pod["containers"][0]["volumeMounts"] = values["volumes"], values["volumeMounts"]

with (
    KubeCluster(custom_cluster_spec=spec, namespace=os.environ["NAMESPACE"], resource_timeout=240) as cluster,
    cluster.get_client() as client,
):
    assert client.submit(sum, range(101)).result() == 5050
    cluster.scale(2)
    client.wait_for_workers(2, timeout=240)
    assert len(set(client.run(os.getenv, "HOSTNAME").values())) == 2
