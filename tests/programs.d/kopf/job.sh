# Sourced, not run. An operator on kopf manages its own webhook, joins a peering, follows the scale subresource, and holds a finalizer.
pypi=(kopf==1.45.2)

greeting() { # greeting NAME REPLICAS
    kubectl create --filename - <<<"{\"apiVersion\": \"kopf.test/v1\", \"kind\": \"Greeting\", \"metadata\": {\"name\": \"$1\"}, \"spec\": {\"replicas\": $2}}" "${@:3}"
}

job() {
    prepare_pods
    kubectl apply --filename definitions.yaml
    kubectl wait --for condition=Established --filename definitions.yaml
    kubectl apply --filename operator.yaml
    eventually prints 'denied the request: too many replicas' greeting large 9 --dry-run=server
    eventually prints lastseen kubectl get kopfpeering default --output yaml
    greeting hello 1
    eventually prints '^1$' kubectl get greeting hello --output 'jsonpath={.status.replicas}'
    kubectl scale greeting hello --replicas 3
    eventually prints '^3$' kubectl get greeting hello --output 'jsonpath={.status.replicas}'
    kubectl delete greeting hello --timeout 1m
    prints 'goodbye to hello' kubectl logs operator
}

clean_up() {
    kubectl delete greetings --all --timeout 30s
    kubectl delete pod operator
    kubectl delete {validating,mutating}webhookconfiguration/kopf.test --ignore-not-found
    kubectl delete --filename definitions.yaml --timeout 30s
}
