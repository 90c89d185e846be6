# Sourced, not run. Spark computes Pi in cluster mode, with an executor that has a claim. Its client is fabric8.
conda=(openjdk=21) pypi=(pyspark==4.3.0)

job() {
    local claim=spark.kubernetes.executor.volumes.persistentVolumeClaim.spark-local-dir-1 setting options=()
    prepare_pods
    for setting in spark.kubernetes.{namespace="$namespace",container.image="$image",driver.pod.name=driver} \
        spark.kubernetes.{driver,executor}.{podTemplateFile=pod.yaml,request.cores=100m} spark.{driver,executor}.memory=512m \
        spark.executor.instances=1 spark.ui.enabled=false \
        "$claim".{options.claimName=OnDemand,options.storageClass=local,options.sizeLimit=1Gi,mount.path=/data}; do
        options+=(--conf "$setting")
    done
    JAVA_HOME=$prefix/lib/jvm timeout 600 spark-submit --deploy-mode cluster "${options[@]}" \
        --master "k8s://$(kubectl config view --output 'jsonpath={.clusters[0].cluster.server}')" \
        "local://$prefix/lib/python3.12/site-packages/pyspark/examples/src/main/python/pi.py"
    prints 'Pi is roughly 3\.1' kubectl logs driver
    prints ProvisioningSucceeded kubectl get events
    kubectl delete pod driver
    eventually is_empty pods,persistentvolumeclaims,services
}
