# One host with containerd 2: pods, an import, an image volume, a user namespace, a power cut and a reset.
# It runs Debian 13, because user namespaces need a runc that is built for a newer C library than Debian 12 has.

export TRIREME_DEBIAN=trixie
. tests/hosts.d/registries.sh

observer=h1

newer_runtime() {
    local containerd runtime
    containerd=$(cached_package containerd '2\.') && runtime=$(cached_package runc '1\.([2-9]|[1-9][0-9])\.') &&
        on h1 systemctl stop containerd &&
        tar --create --directory "$containerd" usr/bin usr/lib/systemd --directory "$runtime" usr/sbin/runc | on h1 tar --extract --directory / &&
        on h1 sh -ec 'runc --version; systemctl daemon-reload; systemctl start containerd' && whole_mounts && synced h1
}

# The kernel lets a user namespace mount /proc and /sys only if the host has each without covered parts. A container has not.
whole_mounts() {
    is_guest || on h1 sh -ec 'printf "%s\n" "proc /run/whole/proc proc" "sysfs /run/whole/sys sysfs ro" >>/etc/fstab; mount --all --mkdir'
}

uses_it() {
    local version
    version=$(prints '^containerd://2\.' k get node h1 --output 'jsonpath={.status.nodeInfo.containerRuntimeVersion}') &&
        note "$version, $(on h1 runc --version | grep ^runc)" && prints 'cri-containerd-.*\.scope' on h1 systemd-cgls --unit kubepods.slice
}

pod() { # pod NAME CONTAINER [SPEC]
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0,
        containers: [{name: main, $2}], ${3:-}}}" && running "$1" || { k describe pod "$1"; false; }
}

shell="image: 'trireme.local/pause:1', command: [sh, -c, 'echo out; echo error >&2; exec sleep 9999']"

serves() { demo && until_true 30 by_name; }

streams() {
    pod plain "$shell" && until_true 10 prints '^out$' k logs plain && until_true 10 prints '^error$' k logs plain &&
        gives input k exec --stdin plain -- cat <<<input && exits_with 3 k exec plain -- sh -c 'exit 3'
}

opens_files() { # containerd's own unit gives 1,024. A container cannot exceed the limit of this machine
    local most
    most=$(on h1 prlimit --pid 1 --nofile --noheadings --output HARD) && gives $((most < 1048576 ? most : 1048576)) k exec plain -- sh -c 'ulimit -n'
}

import() { archive "example.com/$1:1" "$shared/$1.tar" && on h1 trireme image import "/shared/$1.tar"; } # import NAME
runs_image() { pod "$1" "image: 'example.com/$1:1'" && k exec "$1" -- /bin/sleep 0; }                    # runs_image NAME

image_volume() { # image_volume NAME: the pod reads-NAME has that image at /image
    pod "reads-$1" "$shell, volumeMounts: [{name: image, mountPath: /image}]" "volumes: [{name: image, image: {reference: 'example.com/$1:1'}}]" &&
        reads "$1" && refused "Read-only file system" k exec "reads-$1" -- touch /image/new
}

reads() { gives "example.com/$1:1" k exec "reads-$1" -- cat /image/name; } # reads NAME

first_id() { # first_id POD: the host's ID of its root. It has 65,536 users and groups, and none of the host's own
    k exec "$1" -- cat /proc/self/{uid,gid}_map | sort --unique | tee /dev/stderr |
        awk '$1 == 0 && $2 >= 65536 && $3 == 65536 { first = $2 } END { print first; exit NR != 1 || !first }'
}

user_namespaces() {
    local name
    for name in one two; do
        pod $name "$shell, volumeMounts: [{name: data, mountPath: /data}]" "hostUsers: false, volumes: [{name: data, emptyDir: {}}]" || return 1
    done
    first=$(first_id one) && differs_from "$first" first_id two && on h1 pgrep --uid "$first" --full '^sleep 9999' &&
        gives 0 k exec one -- sh -c 'touch /data/file && stat -c %u /data/file' &&
        gives 0 k exec one -- stat -Lc %u /var/run/secrets/kubernetes.io/serviceaccount/token
}

cut_after_import() { import late && lose_power h1 && boot h1; }
are_back() { until_true 120 by_name && until_true 60 reads early && until_true 60 gives "$first" first_id one; }
is_whole() { runs_image late && image_volume late; }

deleted() {
    k delete deployments,pods --all --timeout=$((90 * slowness))s &&
        until_true 90 prints_no . on h1 ctr --namespace k8s.io containers list --quiet 'labels."io.kubernetes.pod.namespace"==default' &&
        until_true 30 greps_none h1 image-volumes /proc/mounts
}

is_reset() {
    image_volume early && on h1 trireme reset --force && until_true 10 runs_no h1 containerd-shim &&
        greps_none h1 -E 'image-volumes|kubelet/pods' /proc/mounts
}

hosts h1
step "containerd 2, and a newer runc" newer_runtime
step "trireme init" join_node h1 trireme init
step "the Node has containerd 2, with the systemd driver" uses_it
step "the demo app answers by the name of its Service" serves
step "logs and exec" streams
# init restarts containerd for the limit only if systemd can grant all of it.
if is_guest; then step "a container may open many files" opens_files; fi
step "trireme image import" import early
step "a pod runs that image" runs_image early
step "another has it as a volume" image_volume early
step "two pods have user namespaces of their own" user_namespaces
step "a power cut right after another import" cut_after_import
step "the pods are back, with their volume and their IDs" are_back
step "after the boot, a container may open many files" until_true 60 opens_files
step "the last image is whole" is_whole
step "trireme doctor finds nothing" until_true 30 well
step "deleted pods leave no container and no mount" deleted
step "nor does trireme reset" is_reset
