# Sourced, not run. Dask's operator, installed from its chart, starts a cluster that computes and scales.
conda=(kubernetes-helm=4.2.0) pypi=(dask-kubernetes==2026.3.0)

job() {
    prepare_pods
    helm install dask "$prefix"/lib/python3.12/site-packages/dask_kubernetes/operator/deployment/helm/dask-kubernetes-operator \
        --values values.yaml --wait --timeout 5m
    timeout 600 python compute.py
    eventually is_empty daskclusters,daskworkergroups,services
    helm uninstall dask
}

clean_up() {
    kubectl delete daskclusters --all --timeout 30s
    helm uninstall dask --ignore-not-found
    kubectl get crd --output name | grep '\.kubernetes\.dask\.org$' | xargs --no-run-if-empty kubectl delete --timeout 30s
}
