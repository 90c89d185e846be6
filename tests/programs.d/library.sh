# Sourced, not run. Installs and runs one program of tests/programs, and has the functions that jobs share.
# No registry is needed: a program's image is almost empty, and its pods mount the machine's /usr and the program's folder.

load() { # load PROGRAM: reads its job.sh, and sets `prefix`, the folder that it is installed in
    program=$1 conda=() pypi=()
    install_more() { :; }
    clean_up() { :; }
    # shellcheck source=/dev/null
    . "$repository/tests/programs.d/$program/job.sh"
    [ ${#pypi[@]} = 0 ] || conda+=(python=3.12 uv)
    prefix=$cache/programs/$program-$({ declare -p conda pypi && declare -f install_more; } | sha256sum | cut -c1-8)
    export PATH=$prefix/bin:$PATH
}

prepare() {
    [ ! -e "$prefix/installed" ] || return 0
    rm -rf "$cache/programs/$program"-????????
    micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "${conda[@]}"
    [ ${#pypi[@]} = 0 ] || uv pip install --quiet --compile-bytecode --python "$prefix/bin/python" "${pypi[@]}"
    cd "$prefix"
    install_more
    touch "$prefix/installed"
}

run() {
    scratch=$(mktemp -d) namespace=program-$program image=demo.local/$program:1
    trap finish EXIT
    cp -r "$repository/tests/programs.d/$program/." "$scratch"
    cd "$scratch"
    export HOME=$scratch KUBECONFIG=$scratch/kubeconfig NAMESPACE=$namespace
    cp "$repository/.sandbox/$sandbox/admin.conf" "$KUBECONFIG"
    kubectl config set-context --current --namespace "$namespace"
    kubectl create namespace "$namespace"
    eventually kubectl get serviceaccount default
    job
}

finish() {
    local status=$? pod
    set +ex
    if [ $status != 0 ]; then
        echo "=== the namespace after the failure"
        kubectl get pods,events --output wide
        for pod in $(kubectl get pods --output name); do kubectl logs --all-containers --prefix --tail 40 "$pod"; done
    fi
    jobs -p | xargs --no-run-if-empty kill
    clean_up
    kubectl delete clusterrolebinding "$namespace" --ignore-not-found
    kubectl delete namespace "$namespace" --wait=false
    rm -rf "$scratch"
    exit $status
}

eventually() { # eventually COMMAND…: repeats it until it succeeds, for two minutes at most
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 1
    done
}

prints() { # prints PATTERN COMMAND…: whether a line of the command's output matches; the command itself may fail
    local output
    output=$("${@:2}" 2>&1) || true
    grep -E -- "$1" <<<"$output" || { echo "no line matches $1 in: $output"; return 1; }
}

is_empty() { # is_empty KINDS: whether the namespace has no such objects
    local names
    names=$(kubectl get "$1" --output name) && [ -z "$names" ]
}

deploy_web() { # two replicas of the demo app, behind the Service web
    kubectl create deployment web --image demo.local/web:1 --replicas 2
    kubectl expose deployment web --port 80 --target-port 8080
    kubectl rollout status deployment/web --timeout 3m
}

# Imports $image, and makes the namespace's default service account an administrator. Replaces $IMAGE, $VOLUMES, $MOUNTS and
# $PREFIX in the job's YAML files. The job's script `start`, if it has one, is the image's entry point.
prepare_pods() {
    local root=image/root name entry_point=null
    [ ! -e start ] || entry_point='["/job/start"]'
    local volumes="[{name: usr, hostPath: {path: /usr}}, {name: program, hostPath: {path: $prefix}}, {name: job, configMap: {name: job, defaultMode: 493}}]"
    local mounts="[{name: usr, mountPath: /usr, readOnly: true}, {name: program, mountPath: $prefix, readOnly: true}, {name: job, mountPath: /job}]"
    sed -i "s|\$IMAGE|$image|; s|\$VOLUMES|$volumes|; s|\$MOUNTS|$mounts|; s|\$PREFIX|$prefix|" ./*.yaml
    kubectl create configmap job --from-file "$repository/tests/programs.d/$program"
    kubectl create clusterrolebinding "$namespace" --clusterrole cluster-admin --serviceaccount "$namespace:default"
    mkdir -p "$root/etc" && mkdir -m 1777 "$root/tmp"
    for name in bin sbin lib lib64; do ln -s "usr/$name" "$root/$name"; done
    printf 'root:x:0:0::/tmp:/bin/sh\nuser:x:1000:1000::/tmp:/bin/sh\n' >"$root/etc/passwd"
    tar -C "$root" -cf image/layer.tar .
    printf '{"architecture": "%s", "os": "linux", "config": {"Env": ["PATH=%s/bin:/usr/bin"], "WorkingDir": "/tmp", "Entrypoint": %s},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$prefix" "$entry_point" "$(sha256sum <image/layer.tar | cut -d' ' -f1)" >image/config.json
    echo "[{\"Config\": \"config.json\", \"Layers\": [\"layer.tar\"], \"RepoTags\": [\"$image\"]}]" >image/manifest.json
    tar -C image -cf image.tar manifest.json config.json layer.tar
    "$repository/deploy/sandbox" --name "$sandbox" import image.tar
}
