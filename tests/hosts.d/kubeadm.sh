# Sourced, not run. It follows cluster.sh. A cluster that kubeadm sets up on h1, from Kubernetes' own programs in the folder TRIREME_UPSTREAM.
# No registry is needed: one BusyBox image has all names, and the system pods mount the host's /usr with the programs.
# shellcheck disable=SC2154 # the variables are those of library.sh

upstream=${TRIREME_UPSTREAM:?names a folder with kubeadm, kubelet, kube-apiserver, kube-controller-manager, kube-scheduler, kube-proxy, etcd, etcdctl and helm}
programs=(kube-apiserver kube-controller-manager kube-scheduler kube-proxy)
mount_usr='{"volumes": [{"name": "usr", "hostPath": {"path": "/usr"}}], "containers": [{"name": "NAME",
    "volumeMounts": [{"name": "usr", "mountPath": "/usr", "readOnly": true}], "livenessProbe": null, "readinessProbe": null, "startupProbe": null}]}'

upstream_files() { # fills /shared with the programs, kubeadm's configuration and the image
    local name version etcd
    version=$("$upstream/kubeadm" version -o short) etcd=$("$upstream/etcd" --version | sed -n 's/^etcd Version: //p')
    mkdir "$shared/bin" && cp -r "$repository/tests/hosts.d/kubeadm" "$shared/" && mkdir "$shared/kubeadm/patches" || return 1
    for name in "${programs[@]}" kubeadm kubelet etcd etcdctl helm; do
        ln -L "$upstream/$name" "$shared/bin/" 2>/dev/null || cp "$upstream/$name" "$shared/bin/" || return 1
    done
    sed -i "s/KUBERNETES_VERSION/$version/; s/ETCD_VERSION/$etcd/" "$shared/kubeadm/config.yaml"
    for name in kube-apiserver kube-controller-manager kube-scheduler etcd; do
        echo "{\"spec\": ${mount_usr/NAME/$name}}" >"$shared/kubeadm/patches/$name.json"
    done
    image busybox:1 "etcd:$etcd" "${programs[@]/%/:$version}"
}

image() { # image NAME…: writes /shared/image.tar
    local root="$work/image/root" name
    mkdir -p "$root"/{usr/bin,tmp,www} && cp "$debian/bin/busybox" "$root/usr/bin/" || return 1
    for name in bin sbin lib lib64; do ln -s "usr/$name" "$root/$name"; done
    for name in sh sleep true tee httpd cat hostname; do ln -s busybox "$root/usr/bin/$name"; done
    tar -C "$root" -cf "$work/image/layer.tar" . || return 1
    cat >"$work/image/config.json" <<JSON
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"], "Cmd": ["sh", "-c", "trap exit TERM; sleep 1000000 & wait"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/image/layer.tar" | cut -d' ' -f1)"]}}
JSON
    name=$(printf '"test.local/%s",' "$@")
    echo "[{\"Config\": \"config.json\", \"Layers\": [\"layer.tar\"], \"RepoTags\": [${name%,}]}]" >"$work/image/manifest.json"
    tar -C "$work/image" -cf "$shared/image.tar" manifest.json config.json layer.tar
}

with_upstream() { # with_upstream HOST: the host gets the programs and the image
    on "$1" mount --bind /shared/bin /usr/local/bin && on "$1" ctr --namespace k8s.io images import /shared/image.tar
}

prepare_kubelet() { # prepare_kubelet HOST: what kubeadm's packages and a network plug-in would install
    kernel_for_kubelet "$1" && on "$1" range=10.200.$((${1#h} - 1)).0/24 bash -e <<'SCRIPT'
ctr --namespace k8s.io images tag test.local/busybox:1 "$(containerd config dump | sed -n "s/^ *sandbox\(_image\)\? = .\(.*\).$/\2/p")"
mkdir -p /etc/cni/net.d /etc/kubernetes/encryption
echo '{"cniVersion": "1.0.0", "name": "old", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
    "ipam": {"type": "host-local", "subnet": "'$range'"}}]}' >/etc/cni/net.d/10-old.conflist
cat >/etc/kubernetes/encryption/config.yaml <<TEXT
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secrets], providers: [aescbc: {keys: [{name: old, secret: $(head -c 32 /dev/urandom | base64)}]}]}]
TEXT
cat >/usr/lib/systemd/system/kubelet.service <<'TEXT'
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
    --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=2
TEXT
systemctl daemon-reload
ip route add default dev eth0
SCRIPT
}

kubeadm_init() { # afterwards root's kubectl on h1 has the kubeconfig that kubeadm wrote
    with_upstream h1 && prepare_kubelet h1 && on h1 kubeadm init --config /shared/kubeadm/config.yaml &&
        on h1 install -D /etc/kubernetes/admin.conf /root/.kube/config &&
        on h1 kubectl --namespace kube-system patch daemonset kube-proxy \
            --patch "{\"spec\": {\"template\": {\"spec\": ${mount_usr/NAME/kube-proxy}}}}" &&
        on h1 kubectl --namespace kube-system rollout status daemonset kube-proxy --timeout=5m
}

kubeadm_join() { # kubeadm_join HOST, as a master
    local join
    with_upstream "$1" && prepare_kubelet "$1" && read -ra join < <(on h1 kubeadm token create --print-join-command) &&
        on h1 tar -C /etc/kubernetes -c encryption pki/{ca,front-proxy-ca,etcd/ca}.{crt,key} pki/sa.{pub,key} | on "$1" tar -C /etc/kubernetes -x &&
        on "$1" "${join[@]}" --control-plane --apiserver-advertise-address "${address[$1]}" --patches /shared/kubeadm/patches --skip-phases preflight &&
        on h1 kubectl taint node "$1" node-role.kubernetes.io/control-plane-
}

with_demo_image() { on "$1" ctr --namespace k8s.io images tag test.local/busybox:1 trireme.local/pause:1; } # with_demo_image HOST

kubeadm_masters() { # h1, h2 and h3 are masters and nodes. h1's address stands for a load balancer
    sed -i "/^imageRepository:/a controlPlaneEndpoint: ${address[h1]}:6443" "$shared/kubeadm/config.yaml" &&
        kubeadm_init && kubeadm_join h2 && kubeadm_join h3 && each with_demo_image h1 h2 h3
}

etcdctl_h1() {
    on h1 etcdctl --cacert /etc/kubernetes/pki/etcd/ca.crt --cert /etc/kubernetes/pki/etcd/healthcheck-client.crt \
        --key /etc/kubernetes/pki/etcd/healthcheck-client.key --endpoints https://127.0.0.1:2379 --command-timeout 60s "$@"
}
