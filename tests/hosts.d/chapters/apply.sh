# trireme apply takes bare hosts to the manual's cluster, changes and upgrades it, and removes hosts. Bad input changes nothing.

. tests/hosts.d/cluster.sh
. tests/hosts.d/laptop.sh

applied() { laptop trireme apply --yes "${@:-cluster.yaml}" </dev/null; }
edit() { laptop sed -i "$1" cluster.yaml; }
is_as_said() { prints "Nothing was changed" applied "$@"; }
refuses() { laptop sh -c 'sed "$0" cluster.yaml >other.yaml' "$2" && refused "$1" applied other.yaml; } # refuses TEXT EDIT

files() {
    lower_package && relabelled arm 's/^Architecture: .*/Architecture: arm64/' && laptop ln -s /shared/lower.deb trireme.deb &&
        example apply 1 | laptop tee cluster.yaml
}

fits_schema() {
    laptop trireme config schema --cluster | laptop python3 -c 'import json, jsonschema, sys, yaml
schema, file = jsonschema.Draft7Validator(json.load(sys.stdin)), yaml.safe_load(open("cluster.yaml"))
schema.validate(file)
assert not schema.is_valid(file | {"options": {"ingress": "nginx"}})'
}

bad_input() {
    refused "host key is unknown" applied && each trust h1 h2 h3 h4 && refuses "10.92.0.9: it is unreachable" 's/0\.3,/0.9,/' &&
        refuses "listed twice" 's/0\.3,/0.2,/' && refuses "listed twice" 's/0\.3,/0.3, ssh: admin@10.92.0.2,/' &&
        refuses "the package is for arm64" 's|trireme.deb|/shared/arm.deb|' && refuses "indented with a tab" 's/^  /\t/' &&
        on h2 mv /etc/sudoers.d/admin /root && refused "sudo asks for a password" applied && on h2 mv /root/admin /etc/sudoers.d &&
        absent h1 /usr/bin/trireme /etc/trireme
}

created() {
    local first
    applied >"$work/applied" 2>&1 &
    first=$!
    until_true 30 grep "The plan" "$work/applied" && refused "another trireme apply is running on h5" applied && wait $first ||
        { cat "$work/applied"; return 1; }
    note "$(awk '/^ok/ && !/install|copy/ { sum += $(NF - 1) } END { print sum }' "$work/applied") s without the packages (target 60 s)"
    prints 'h3 +Ready' laptop kubectl --kubeconfig cluster.kubeconfig get nodes
}

repeated() { # also with a byte-order mark and CRLF
    local before
    before=$(all_states) && is_as_said && laptop sh -c "sed '1s/^/\xef\xbb\xbf/; s/\$/\r/' cluster.yaml >cluster.yml" &&
        is_as_said cluster.yml && gives "$before" all_states
}

foreign() { on h4 dpkg --install /shared/lower.deb && on h4 trireme init --no-kubelet && refuses "another cluster" "$worker" && on h4 trireme reset --force; }

interrupted() {
    edit "$worker" && edit 's|trireme.deb|/shared/&|; /^options/a\  disable: [local-path]' && edit 's/0\.3,/& options: {node-label: disk=ssd},/' &&
        kill_after=2 killed_at_each_step h5 trireme apply --yes /root/cluster.yaml && is_as_said && ready 1 &&
        each runs_no_replaced_program h1 h2 h3 && prints_no lower on h3 dpkg-query --show trireme &&
        prints h3 k get nodes --selector disk=ssd && until_true 30 prints_no local-path k get storageclasses
}

volume_on_worker() {
    on h1 trireme volume adopt data --from /etc/skel --size 1Mi --node h4 &&
        apply <<<'{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}' &&
        k wait pvc/data --for 'jsonpath={.status.phase}=Bound'
}

worker_removed() {
    edit /0.4,/d && prints "h4 .* is not in the file" applied && edit "${worker/worker/removed}" && volume_on_worker &&
        refused "it has the data of default/data" applied && on h1 trireme volume move data --yes --node h1 && applied &&
        prints_no h4 k get nodes && absent h4 /etc/trireme/host.json
}

master_replaced() {
    lose_power h3 && edit '/0\.3,/s/master/removed/; /0\.4,/s/removed/master/' && until_true 30 writes h1 &&
        refuses "the quorum needs it while h3 is down" '/0\.2,/s/master/removed/' && applied && master_nodes h1 h2 h4
}

changed() { edit '/^options/a\  pod-tunnel: vxlan' && applied && prints 'pod-tunnel .*vxlan' on h4 trireme config show && is_as_said; }

worker='$a- {address: 10.92.0.4, role: worker}'
installer=make_bare hosts h1 h2 h3 h4 h5
step "the manual's file" files
step "it fits the schema" fits_schema
step "bad input is named, and changes nothing" bad_input
step "three bare hosts become a cluster; a second run is refused" created
step "trireme doctor finds nothing" until_true 60 well
step "a later run changes nothing" repeated
step "a host of another cluster is refused" foreign
step "an upgrade, options and a worker, killed at each step" interrupted
step "the worker is removed only when told, and not with a volume" worker_removed
step "a lost master is replaced, and the quorum stays" master_replaced
step "another tunnel" changed
