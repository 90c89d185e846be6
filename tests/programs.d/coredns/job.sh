# Sourced, not run. CoreDNS answers for Services and their endpoints.
conda=(coredns=1.8.4)

job() {
    local server zone=$namespace.svc.cluster.local
    prepare_pods
    deploy_web
    kubectl apply --filename server.yaml
    kubectl wait --for condition=Ready pod/coredns --timeout 3m
    server=$(kubectl get pod coredns --output 'jsonpath={.status.podIP}')
    eventually prints "Address: $(kubectl get service web --output 'jsonpath={.spec.clusterIP}')$" \
        kubectl exec deployment/web -- nslookup -type=a "web.$zone" "$server"
    eventually prints "service = 0 50 8080 .*\.headless\.$zone" \
        kubectl exec deployment/web -- nslookup -type=srv "_http._tcp.headless.$zone" "$server"
}
