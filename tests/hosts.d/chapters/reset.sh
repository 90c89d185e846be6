# A reset leaves the operator's disks and files, and sets the last store aside; leave and reset are killed at each step.

. tests/hosts.d/cluster.sh

observer=h1

disks() { # the kubelet's folder is a link; the store and the local volumes are bind mounts; /var/site has a mount inside
    on h1 sh -ec 'mkdir -p /var/data/kubelet/local-volumes /var/disks/volumes /var/disks/store /var/lib/trireme/store /var/site/www/inner
        rmdir /var/lib/kubelet 2>/dev/null || true
        ln -s /var/data/kubelet /var/lib/kubelet
        mount --bind /var/disks/volumes /var/lib/kubelet/local-volumes
        mount --bind /var/disks/store /var/lib/trireme/store
        mount -t tmpfs inner /var/site/www/inner
        for file in /var/site/www/page /var/site/www/inner/page /var/data/kubelet/notes; do echo theirs >$file; done'
}

pod() { # a pod writes to a local volume, and mounts a part of /var/site
    k apply -f - <<YAML && k wait --for=condition=Ready pod/user --timeout=60s || { k describe pod user; false; }
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  nodeSelector: {kubernetes.io/hostname: h1}
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: trireme.local/pause:1
    command: [sh, -c, 'echo started >>/data/log; sleep 3600']
    volumeMounts: [{name: data, mountPath: /data}, {name: site, mountPath: /www, subPath: www}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: site, hostPath: {path: /var/site}}]
YAML
}

early_join() { # h2 has the files of a join that has not written host.json
    kill_after=0 killed_after images h2 $(on h1 trireme token create) &&
        on h2 sh -c 'rm -f /etc/trireme/host.json' &&
        on h2 test -e /etc/kubernetes/bootstrap-kubelet.conf
}

in_the_way() { # a mount inside a folder of Trireme stops the reset before it begins
    on h1 sh -c 'mkdir /var/lib/kubelet/pki/disk && mount -t tmpfs disk /var/lib/kubelet/pki/disk' &&
        refused "pki/disk is a mount point" on h1 trireme reset && writes h1 && on h1 umount /var/lib/kubelet/pki/disk
}

theirs() {
    on h1 sh -exc 'test -L /var/lib/kubelet
        for point in /var/lib/kubelet/local-volumes /var/lib/trireme/store /var/site/www/inner; do mountpoint $point; done
        cat /var/site/www/page /var/site/www/inner/page /var/data/kubelet/notes /var/disks/volumes/pvc-*/log'
}

cleaned() { # cleaned HOST
    greps_none "$1" kubelet/pods /proc/mounts && absent "$1" /var/log/{pods,containers}/'*' /etc/kubernetes/{'*.conf',pki} \
        /var/lib/kubelet/{config.yaml,pods,pki} '/etc/trireme/*.json' /var/lib/trireme/store/member
}

set_aside() { # the message names the places, which only root can read, and the store has stayed on its disk
    grep "set aside in /var/lib/trireme-set-aside/.*, and the store in /var/lib/trireme/store/trireme-set-aside/" "$work/output" &&
        on h1 sh -c 'stat -c "%a %n" /var/lib/trireme-set-aside/* /var/disks/store/trireme-set-aside/*' | tee "$work/modes" &&
        [ "$(cut -d ' ' -f 1 "$work/modes" | xargs)" = "700 700" ]
}

put_back() { # as in docs/operations.md
    on h1 sh -ec 'cd /var/lib/trireme-set-aside/*-reset
        tar -c etc var | tar -x -C / --keep-directory-symlink --no-overwrite-dir
        mkdir -p /var/lib/trireme/store && mv /var/lib/trireme/store/trireme-set-aside/*/store/member /var/lib/trireme/store/
        trireme recover --yes'
}

hosts h1 h2
step "h1 has other disks" disks
step "h1: trireme init" join_node h1 trireme init
step "a join that was killed before its start is taken back" eval 'early_join && on h2 trireme reset --force && cleaned h2'
step "h2: trireme join" join_node h2 $(on h1 trireme token create)
step "a pod uses the disks" pod
record=/etc/trireme/leaving.json step "h2: trireme leave, killed at each step" killed_at_each_step h2 trireme leave --yes
step "nothing of it is left" eval 'cleaned h2 && on h2 test ! -e /var/lib/trireme -a ! -e /var/lib/trireme-set-aside'
step "a mount that is in the way is named, and nothing changes" in_the_way
record=/etc/trireme/leaving.json step "h1: trireme reset, killed at each step" eval 'killed_at_each_step h1 trireme reset --force | tee "$work/output"'
step "the operator's disks, links and files are there" theirs
step "the cluster's files and the pods' logs are not" cleaned h1
step "the store and the keys are set aside" set_aside
step "they are put back" put_back
step "the cluster is back, with its volume" until_true 60 eval 'k exec user -- grep -c started /data/log | grep -x "[2-9]"'
