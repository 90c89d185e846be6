# Sourced, not run. rsyslog's mmkubernetes finds the pod of a container's log file, and adds its labels to each line.

install_more() {
    apt-get update -qq
    apt-get -o APT::Sandbox::User=root download rsyslog rsyslog-kubernetes libestr0 libfastjson4 liblognorm5
    for package in ./*.deb; do dpkg --extract "$package" .; done
}

job() {
    local node
    prepare_pods
    kubectl run talker --image demo.local/web:1 --labels team=blue --command -- sh -c 'echo hello; exec sleep 600'
    kubectl wait --for condition=Ready pod/talker --timeout 3m
    node=$(kubectl get pod talker --output 'jsonpath={.spec.nodeName}')
    sed -i "s|\$NODE|$node|; s|\$FOLDER|$(realpath "$repository/.sandbox/$sandbox/$node")|" mounts.yaml
    kubectl patch --local --filename collector.yaml --patch-file mounts.yaml --output yaml | kubectl apply --filename -
    eventually prints '^talker blue .* stdout F hello$' kubectl logs collector
}
