# shellcheck shell=sh disable=SC2154
# Fails if this host of a cluster is too old for an upgrade. Its callers set $oldest: see release.rs.

versions() { # Each line begins with a host's name. An installed program may not run yet, and a master knows all hosts.
    for program in trireme $(systemctl show --value --property MainPID trireme kubelet | sed -n 's|^[1-9].*|/proc/&/exe|p'); do
        echo "$(uname -n) $("$program" --version)"
    done
    timeout 60 trireme status || :
}

too_old=$(versions </dev/null 2>/dev/null | awk -v oldest="$oldest" '
    function rank(release) { split(release, part, "."); return part[1] * 1000000 + part[2] * 1000 + part[3] }
    match($0, /\+trireme\.[0-9]+\.[0-9]+\.[0-9]+/) {
        release = substr($0, RSTART + 9, RLENGTH - 9)
        if (rank(release) < rank(oldest)) { print $1 " runs release " release; exit }
    }')
if [ -n "$too_old" ]; then
    echo "$too_old, and nothing was changed: first upgrade all hosts to $oldest, with trireme upgrade and its package" >&2
    exit 1
fi

old_volumes() { # Links among a pod's volumes, and the downward API's files on the disk. No NFS mount is touched.
    { echo /var/lib/kubelet; findmnt --raw --noheadings --output TARGET | sed -n 's|/pods/[^/]*/volumes/.*||p'; } | sort -u |
        while read -r root; do
            for claims in "$root"/pods/*/volumes/kubernetes.io~persistent-claim; do
                # shellcheck disable=SC2010 # find and test ask each mount for its attributes, and would wait for its server.
                if ls --file-type "$claims" | grep -q '@$'; then echo "$claims"; fi
            done
            for data in "$root"/pods/*/volumes/kubernetes.io~downward-api/*/..data; do
                [ ! -L "$data" ] || mountpoint -q "${data%/*}" || echo "$data"
            done
        done
}

old_pod=$(old_volumes 2>/dev/null | sed -n '1s|.*/pods/\([^/]*\)/volumes/.*|\1|p')
if [ -n "$old_pod" ]; then
    echo "$(uname -n) has pods that release 0.1.0 has started, such as the one with the UID $old_pod, and nothing was" \
        "changed: replace them first, for example with kubectl drain" >&2
    exit 1
fi
