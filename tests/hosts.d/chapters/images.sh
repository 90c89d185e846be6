# Images from a private registry, a mirror, through a proxy and from archives; a bundle without their passwords.

. tests/hosts.d/registries.sh

runs() { # runs HOST IMAGE
    local pod="pod-$RANDOM"
    on h1 kubectl run $pod --image "$2" --overrides "{\"spec\": {\"nodeName\": \"$1\"}}" &&
        on h1 kubectl wait --for=condition=Ready pod/$pod --timeout=40s && return 0
    on h1 kubectl describe pod $pod
    return 1
}

has() { # has HOST IMAGE
    on "$1" ctr --namespace k8s.io images list --quiet | grep -xF "$2"
}

containerd_pid() {
    on h2 systemctl show --property MainPID containerd
}

has_variable() { # has_variable TEXT: h2's containerd runs with it
    on h2 grep -F "$1" "/proc/$(containerd_pid | cut -d= -f2)/environ"
}

restart_survives_kill() { # The kubelet's unit is killed once, when it has written the proxy and is about to restart containerd.
    on h2 install /dev/stdin /usr/local/sbin/systemctl <<'END' || return 1
#!/bin/sh
case "$*" in restart*containerd) rm "$0" && /usr/bin/systemctl kill --signal KILL kubelet; exit 1 ;; esac
exec /usr/bin/systemctl "$@"
END
    on h2 tee -a /etc/trireme/config.yaml <<<'no-proxy: [late.test]' &&
        prints '^ +restart containerd' on h2 trireme config apply --dry-run && on h2 systemctl restart kubelet &&
        until_true 30 has_variable late.test && on h2 test ! -e /usr/local/sbin/systemctl &&
        until_true 10 prints_no containerd on h2 trireme config apply --dry-run
}

clean_bundle() { # clean_bundle HOST FILE…: it has these files, and no planted secret, token or key
    local folder="$work/bundle-$RANDOM" token
    token=$(grep -oP '\b[a-z0-9]{6}\.\K[a-z0-9]{16}\b' <<<"$join")
    mkdir "$folder" && on "$1" sh -c 'rm -f /root/b.tgz && trireme doctor --bundle /root/b.tgz >&2 && cat /root/b.tgz' |
        tar -C "$folder" --strip-components 1 -xz && (cd "$folder" && ls "${@:2}") &&
        ! grep -r -e planted -e 'PRIVATE KEY' -e "$token" -e "$(printf %s "puller:$password" | base64)" "$folder"
}

passwords_are_private() {
    prints_no planted on h2 systemctl show containerd &&
        prints_no . on h2 find /etc/containerd/certs.d /etc/trireme/runtime-proxy.env /var/lib/kubelet/config.json -type f -not -perm 600
}

containerd_is_kept() {
    gives "$before" on h2 cat /etc/containerd/config.toml && is_unconfigured h2 containerd && on h2 ls /var/lib/trireme-images/web.tar
}

hosts h1 h2
step "registries and a proxy" servers
step "h1: an archive waits in the folder" eval 'archive example.com/early:1 "$shared/early.tar.gz" &&
    put h1 "$shared/early.tar.gz" /var/lib/trireme-images/early.tar.gz'
step "h1: trireme init" join_node h1 trireme init
join=$(on h1 trireme token create)
step "h1 runs the archive's image" eval 'until_true 20 has h1 example.com/early:1 && runs h1 example.com/early:1'
step "images are pushed" push private:1 library/mirrored:1 plain:1 proxied:1
before=$(on h2 cat /etc/containerd/config.toml)
on h2 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml <<END
https-proxy: http://node:planted-proxy-password@$gateway:3128
registries:
  - {name: docker.io, mirrors: ["https://$gateway:5000"]}
  - {name: "$gateway:5000", ca-file: /shared/ca.crt, username: puller, password: $password}
  - {name: "$outside:5000", ca-file: /shared/ca.crt, username: puller, password: $password}
  - {name: "$gateway:5001", plain-http: true}
END
step "h2: trireme join, with registries and a proxy" join_node h2 $join
step "h2 pulls with a CA and a password" runs h2 $gateway:5000/private:1
step "h2 pulls from docker.io's mirror" runs h2 mirrored:1
step "h2 pulls over plain HTTP" runs h2 $gateway:5001/plain:1
step "h2 pulls through the proxy" runs h2 $outside:5000/proxied:1
step "only root reads the passwords" passwords_are_private
pid=$(containerd_pid)
step "the same options do not restart containerd" eval 'on h2 trireme config apply && [ "$(containerd_pid)" = "$pid" ]'
step "a kill does not lose the restart of containerd" restart_survives_kill

step "h2: trireme image import" eval 'archive web:1 "$shared/web.tar" && on h2 trireme image import /shared/web.tar &&
    runs h2 web:1 && on h2 grep -xF docker.io/library/web:1 /var/lib/kubelet/pinned-images'
step "a file that is no image is refused" refused "is not a tar archive" on h2 trireme image import /usr/bin/ctr
step "h1: a truncated archive and a whole one appear" eval 'archive example.com/late:1 "$shared/late.tar" &&
    on h1 sh -c "cd /var/lib/trireme-images && head -c 99999 /shared/late.tar >cut.tar && cp /shared/late.tar ."'
step "the whole one is imported" until_true 20 has h1 example.com/late:1
step "trireme doctor names the other" until_true 10 refused "cut.tar is incomplete" on h1 trireme doctor

step "a pod and a Secret with passwords" eval 'on h1 kubectl create secret generic db --from-literal password=planted-secret &&
    on h1 kubectl run leaky --image web:1 --env DSN=planted-env --overrides "{\"spec\": {\"nodeName\": \"h2\"}}" --save-config'
step "h1: a bundle without secrets" clean_bundle h1 cluster/{pods,nodes,events}.json doctor.txt journal/trireme.log
step "h2: a bundle without secrets" clean_bundle h2 cluster/pods.json config/config.json network/nftables.txt
step "h1: a bundle while the API is down" eval 'on h1 systemctl stop trireme && clean_bundle h1 cluster/pods.error doctor.txt'
step "h2: trireme reset" on h2 trireme reset --force
step "containerd is as before, and the archive stays" containerd_is_kept
