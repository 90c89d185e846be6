# Hosts with Docker: traffic between nodes through its firewall rules, and its registries, proxy and archives.
# No package has cri-dockerd, so containerd runs the pods, and Docker's client pulls with the kubelet's credentials.

. tests/hosts.d/registries.sh

observer=h1

across() { # each pod of the app reaches both pods, and the Service by its name
    local pod pods ip ips
    pods=$(k get pods --selector app=web --output name | grep .) &&
        ips=$(k get pods --selector app=web --output 'jsonpath={..podIP}' | grep .) || return 1
    for pod in $pods; do
        for ip in $ips; do
            k exec "$pod" -- timeout 2 wget -qO- "http://$ip:8080/" | grep '^web-' || return 1
        done
        k exec "$pod" -- timeout 5 wget -qO- http://web.default.svc.cluster.local/ | grep '^web-' || return 1
    done
}

drops() { # drops HOST
    on "$1" iptables -S FORWARD | grep -xe '-P FORWARD DROP'
}

# Makes Docker the runtime that the commands configure. The kubelet keeps containerd's socket.
configure_docker() {
    on h2 cat /etc/trireme/host.json | python3 -c '
import json, sys
setup = json.load(sys.stdin)
setup["host"]["runtime"] = "docker"
json.dump(setup, sys.stdout)' >"$work/host.json" && put h2 "$work/host.json" /etc/trireme/host.json
}

pulls() { # pulls IMAGE
    on h2 docker --config /var/lib/kubelet pull "$1"
}

docker_is_kept() {
    on h2 trireme reset --force && on h2 docker image inspect web:1 && is_unconfigured h2 docker && prints_no trireme on h2 iptables -S
}

with_packages docker.io
hosts h1 h2
step "registries and a proxy" servers
step "Docker drops forwarded packets" each drops h1 h2
step "without cri-dockerd, Docker is refused" refused "cri-dockerd" on h1 trireme init --container-runtime docker
step "h1: trireme init" join_node h1 trireme init
step "h2: trireme join" eval 'join_node h2 $(on h1 trireme token create)'
step "the demo app on both" eval 'demo && placed | grep "h1.*h2"'
step "pods reach each other across the hosts" until_true 30 across
step "also after a restart of Docker" eval 'on h2 systemctl restart docker && drops h2 && until_true 20 across'

step "images are pushed" push private:1 proxied:1
step "h2 configures Docker" configure_docker
step "Docker does not know the registry's CA" refused "x509" pulls $gateway:5000/private:1
on h2 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml <<<"registries: [{name: '$gateway:5001', plain-http: true}]"
step "plain HTTP is refused, with Docker's own setting" refused "insecure-registries" on h2 trireme config apply
on h2 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml <<END
https-proxy: http://node:planted-proxy-password@$gateway:3128
registries:
  - {name: "$gateway:5000", ca-file: /shared/ca.crt, username: puller, password: $password}
  - {name: "$outside:5000", ca-file: /shared/ca.crt, username: puller, password: $password}
END
step "h2: trireme config apply" on h2 trireme config apply
step "Docker pulls with a CA and a password" until_true 10 pulls $gateway:5000/private:1
step "Docker pulls through the proxy" pulls $outside:5000/proxied:1
step "Docker has the pause and DNS images" until_true 60 on h2 docker image inspect trireme.local/{pause,dns}:1 registry.k8s.io/pause:3.6
step "h2: trireme image import" eval 'archive web:1 "$shared/web.tar.gz" && on h2 trireme image import /shared/web.tar.gz &&
    on h2 docker image inspect "$(on h2 cat /var/lib/kubelet/pinned-images)"'
step "an archive of docker save, in the folder" eval 'on h2 sh -c "docker tag web:1 saved:1 && docker save --output /root/saved.tar saved:1 &&
    docker rmi saved:1 && mv /root/saved.tar /var/lib/trireme-images" && until_true 20 on h2 docker image inspect saved:1'
step "h2: trireme reset leaves Docker as it was" docker_is_kept
