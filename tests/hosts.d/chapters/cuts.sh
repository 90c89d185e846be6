# Seeded power cuts of a worker and kills of its kubelet, during imports, pulls, starts, hooks, mounts and deletions.
#
# A round replaces two pods: one with a pulled image, a new local volume and every step of a pod's life, and one with an
# imported image that shares a new layer with it. Odd rounds cut the power, even ones kill the kubelet. Every third cut waits
# for an unpacked layer instead of a moment, because few moments fall between that and its sync.
#
#     TRIREME_CUTS     the number of cuts, and of kills (100)
#     TRIREME_SEED     chooses the moments, as fractions of an undisturbed round (random)
#     TRIREME_ROUND    the first round (1)

. tests/hosts.d/registries.sh

export loop_devices=1
observer=h1
registry=$gateway:5001
seed=${TRIREME_SEED:-$RANDOM}
first=${TRIREME_ROUND:-1}
last=$((2 * ${TRIREME_CUTS:-100}))
start_steps="init sidecar main post-start"
end_steps="pre-stop main-end sidecar-end"
span=0 # the milliseconds that the pods of an undisturbed round take

# Images

base_layer() {
    local applet
    mkdir -p "$work"/layers/base/bin && cp /bin/busybox "$work/layers/base/bin" || return 1
    for applet in sh sleep md5sum stat; do ln -s busybox "$work/layers/base/bin/$applet" || return 1; done
    tar -C "$work/layers/base" -cf "$work/layers/base.tar" .
}

new_layer() ( # new_layer NAME: random files, and their sums in /NAME.md5
    cd "$work/layers" && mkdir -p "$1" && head -c 2M /dev/urandom | split --bytes 16K - "$1/" &&
        md5sum "$1"/* >"$1.md5" && tar -cf "$1.tar" "$1" "$1.md5"
)

new_image() ( # new_image NAME FILE: BusyBox, the round's common layer and one of its own
    cd "$work/layers" && rm -rf own && mkdir own && touch "own/0-round-${1##*:}" && new_layer own &&
        ids=$(sha256sum {base,common,own}.tar | sed 's/\(\w*\).*/"sha256:\1"/' | paste -sd,) || exit 1
    echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"config\": {\"Env\": [\"PATH=/bin\"]},
        \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [$ids]}}" >config.json
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"base.tar\", \"common.tar\", \"own.tar\"]}]" >manifest.json
    tar -cf "$2" manifest.json config.json {base,common,own}.tar
)

new_images() { # new_images ROUND
    rm -f "$shared"/{pulled,imported}-*.tar && new_layer common && new_image "$registry/pulled:$1" "$shared/pulled-$1.tar" &&
        new_image "example.com/imported:$1" "$shared/imported-$1.tar" &&
        on h1 sh -ec 'ctr images import --no-unpack $1; ctr images push --plain-http $0; ctr images remove $0' \
            "$registry/pulled:$1" "/shared/pulled-$1.tar" >/dev/null
}

remove_images() { # remove_images ROUND: under all their names
    on h3 CONTAINERD_NAMESPACE=k8s.io sh -ec 'rm -f /var/lib/trireme-images/imported-$0.tar; all=$(ctr images list)
        for digest in $(echo "$all" | grep -E "/(pulled|imported):$0 " | grep -o "sha256:\w*"); do
            echo "$all" | grep -F $digest | cut -d" " -f1
        done | xargs -r ctr images remove' "$1" >/dev/null
}

import_image() { on h3 trireme image import "/shared/imported-$1.tar"; } # import_image ROUND

# The two archives have files of the same names and sizes, with other contents.
imports_after_killed_import() {
    local name
    for name in killed next; do new_layer common && new_image "example.com/imported:$name" "$shared/imported-$name.tar" || return 1; done
    on h3 CONTAINERD_NAMESPACE=k8s.io sh -ec '{ head -c -$((3 << 20)) $0; sleep 3; } | timeout --signal KILL 2 ctr images import - || :' \
        /shared/imported-killed.tar && prints '^tar-common.tar\s+[1-9]' on h3 ctr --namespace k8s.io content active &&
        import_image next && remove_images next
}

# Pods. Each writes its steps to /run/steps/POD on the worker, so the file has only those of this boot.

placement='nodeSelector: {kubernetes.io/hostname: h3}, tolerations: [{operator: Exists}], securityContext: {fsGroup: 2000}'
steps_mount='{name: steps, mountPath: /steps}'
steps_volume='{name: steps, hostPath: {path: /run/steps, type: DirectoryOrCreate}}'
data_volume='{name: data, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}}}'
check_image='test -s own.md5; test -s common.md5; md5sum -cs own.md5 common.md5'
check_volume='test `stat -c %g /data` = 2000'
idle='echo >/started; sleep 99999 & wait'
when_started='until test -e /started; do sleep 0.1; done'

script() { echo "command: [sh, -exc, 'say() { echo \$1 >>/steps/\$HOSTNAME; }; $1']"; } # script TEXT

resident() { # this pod and its data stay through all rounds
    k create configmap settings --from-literal word=whole || return 1
    apply <<END
{apiVersion: v1, kind: Pod, metadata: {name: resident}, spec: {$placement, volumes: [$steps_volume, $data_volume],
  containers: [{name: main, image: 'trireme.local/pause:1', volumeMounts: [$steps_mount, {name: data, mountPath: /data}],
    $(script "trap exit TERM; $check_volume; until test -s /data/kept; do sleep 0.2; done; say main; $idle")}]}}
END
    running resident && k exec resident -- dd if=/etc/hosts of=/data/kept conv=fsync
}

create_pods() { # create_pods ROUND
    local common="image: '$registry/pulled:$1', volumeMounts: [$steps_mount, {name: data, mountPath: /data},
        {name: settings, mountPath: /word, subPath: word}]"
    k create --validate=false -f - <<END
---
{apiVersion: v1, kind: Pod, metadata: {name: pulled-$1}, spec: {$placement,
  volumes: [$steps_volume, $data_volume, {name: settings, configMap: {name: settings}}],
  initContainers: [
    {name: init, $common, $(script "$check_image; $check_volume; test -s /word; test -s /etc/hosts; say init")},
    {name: sidecar, $common, restartPolicy: Always, $(script "trap \"say sidecar-end; exit\" TERM; $idle"),
      lifecycle: {postStart: {exec: {$(script "$when_started; sleep 0.3; say sidecar")}}}}],
  containers: [{name: main, $common, $(script "trap \"sleep 0.3; say main-end; exit\" TERM; say main; $idle"),
    lifecycle: {postStart: {exec: {$(script "$when_started; sleep 0.3; say post-start")}},
      preStop: {exec: {$(script "sleep 0.3; say pre-stop")}}}}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: imported-$1}, spec: {$placement, volumes: [$steps_volume],
  containers: [{name: main, image: 'example.com/imported:$1', imagePullPolicy: Never, volumeMounts: [$steps_mount],
    $(script "trap exit TERM; $check_image; say main; $idle")}]}}
END
}

delete_pods() { k delete pod "pulled-$1" "imported-$1" --wait=false --ignore-not-found; } # delete_pods ROUND

# Checks

took_steps() { # took_steps POD STEPS: in this order. A step may be repeated
    local taken
    taken=$(on h3 cat "/run/steps/$1" | awk '!seen[$0]++' | xargs)
    [ "$taken" = "$2" ] || { echo "$1 took the steps \"$taken\" instead of \"$2\""; return 1; }
}

wait_for_starts() { # wait_for_starts ROUND: polls on the worker, which is much cheaper than many calls of `on`
    on h3 timeout $((90 * slowness)) sh -c 'until cd /run/steps && test -s resident -a -s imported-$0 && grep -q post-start pulled-$0
        do sleep 0.2; done 2>/dev/null' "$1"
}

have_started() { took_steps "pulled-$1" "$start_steps" && took_steps "imported-$1" main && took_steps resident main; } # have_started ROUND

# Runs on the worker. A pod has a directory and mounts; one on the pod network also has an address, a namespace and a link.
holdings='
    ls /var/lib/kubelet/pods | sed "s/^/directory /"
    grep -o "kubelet/pods/[^/]*" /proc/mounts | sort -u | sed "s|.*/|mounts |"
    ls /var/lib/cni/networks/trireme | sed -n "s/^[0-9]/address &/p"
    sed -n "s|.* /run/netns/cni-.*|namespace|p" /proc/mounts
    ip -oneline link show master cni0 | sed "s/.*/link/"
    losetup --list | sed -n "s|.*/lib/kubelet/local-volumes/.*|loop device|p"'

# Prints the holdings that the pods on standard input should have, if they are ready and are those of the arguments.
expected='
import json, sys
pods = json.load(sys.stdin)["items"]
names = [pod["metadata"]["name"] for pod in pods if pod["metadata"]["namespace"] == "default"]
assert sorted(names) == sorted(sys.argv[1:]), names
for pod in pods:
    assert all(one["ready"] for one in pod["status"]["containerStatuses"]), pod["metadata"]["name"] + " is not ready"
    uid = pod["metadata"]["uid"]
    print("directory " + uid, "mounts " + uid, "address " + pod["status"]["podIP"], "namespace", "link", sep="\n")
    if any("ephemeral" in volume for volume in pod["spec"]["volumes"]):
        print("loop device")'

holds_only() { # holds_only POD…: the worker has these pods, and nothing of any other
    k get --raw '/api/v1/pods?fieldSelector=spec.nodeName=h3' | python3 -Sc "$expected" "$@" | sort >"$work/expected" &&
        on h3 sh -c "$holdings" | sort | diff "$work/expected" -
}

# Rounds

draw() { echo $((0x$(md5sum <<<"$seed $*" | cut -c1-8) % 1000)); } # draw NAME…: thousandths, from the seed

after() { # after THOUSANDTHS COMMAND…
    sleep "$(($1 * span))e-6" && "${@:2}"
}

kill_kubelet() { on "$1" systemctl kill --signal KILL kubelet; } # kill_kubelet HOST

# containerd is stopped as it unpacks an image's last layer, because the cut itself takes longer than that.
cut_while_unpacking() { # cut_while_unpacking ROUND
    on h3 timeout $((60 * slowness)) sh -ec 'pid=$(systemctl show --value --property MainPID containerd)
        until set -- /var/lib/containerd/*.overlayfs/snapshots/*/fs/own/0-round-$0 && test -e "$1"; do sleep 0.01; done
        kill -STOP $pid' "$1" && lose_power h3
}

inject() { # inject ROUND [FAULT]
    case ${2:-} in
        cut_while_unpacking) cut_while_unpacking "$1" ;;
        ?*) after "$(draw "$1" fault)" "$2" h3 ;;
    esac
}

play() { # play ROUND [FAULT]
    local begun import deletion
    new_images "$1" && create_pods "$1" || return 1
    begun=${EPOCHREALTIME/./}
    after $(($(draw "$1" import) / 2)) import_image "$1" &
    import=$!
    after $(($(draw "$1" deletion) / 2)) delete_pods $(($1 - 1)) &
    deletion=$!
    inject "$@" && wait $deletion || return 1
    if is_off h3; then
        # An operator repeats only an import that has not reported its success.
        if wait $import; then boot h3; else boot h3 && import_image "$1"; fi
    else
        wait $import
    fi || return 1
    wait_for_starts "$1"
    [ $# = 2 ] || span=$(((${EPOCHREALTIME/./} - begun) / 1000))
    have_started "$1" && until_true 90 holds_only resident "pulled-$1" "imported-$1" &&
        { [ "${2:-}" != kill_kubelet ] || took_steps "pulled-$(($1 - 1))" "$start_steps $end_steps"; } && remove_images $(($1 - 1))
}

round() { # round ROUND [FAULT]
    play "$@" && return 0
    k get pods --output wide
    on h3 sh -c 'tail -qn 1 /var/log/pods/default_*/*/*.log' | tail -10
    k get events --field-selector type=Warning,reason!=FailedScheduling --sort-by lastTimestamp | tail -15
    echo "To repeat it: TRIREME_SEED=$seed TRIREME_ROUND=$1 tests/hosts cuts"
    return 1
}

join_worker() {
    local join
    read -ra join < <(on h1 trireme token create) &&
        on h3 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml <<<"registries: [{name: '$registry', plain-http: true}]" &&
        join_node h3 "${join[@]}" && synced h3
}

nothing_is_left() { k delete pods --all --wait=false && until_true 90 holds_only; }

hosts h1 h3
step "a registry" servers
step "the first layer" base_layer
step "h1: trireme init" join_node h1 trireme init
step "h3: trireme join" join_worker
step "an import succeeds after that of another archive was killed" imports_after_killed_import
step "a pod that stays" resident
step "an undisturbed round" round $((first - 1))
faults=(kill_kubelet cut_while_unpacking kill_kubelet lose_power kill_kubelet lose_power)
for ((number = first; number <= last; number++)); do
    fault=${faults[number % 6]}
    step "seed $seed, round $number: $fault" round $number "$fault"
done
step "without pods, no address, mount or loop device is left" nothing_is_left
