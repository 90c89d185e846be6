# Sourced, not run. Checks that fail when their command cannot do its job. A negated pipe or a negated command on a host would
# pass then, and so would a comparison of two empty outputs. Patterns are extended regular expressions.

prints() { # prints PATTERN COMMAND…: the command succeeds, and its output or its error output matches
    local output
    output=$("${@:2}" 2>&1) && grep -E -e "$1" <<<"$output" || { echo "$output"; return 1; }
}

prints_no() { # prints_no PATTERN COMMAND…: the command succeeds, and no line of its output matches
    local printed
    printed=$("${@:2}") || { echo "status $? of: ${*:2}"; echo "$printed"; return 1; }
    exits_with 1 grep -E -e "$1" <<<"$printed"
}

prints_only() { # prints_only PATTERN COMMAND…: the command succeeds, it has output, and each line of that matches
    local printed
    printed=$("${@:2}") && [ -n "$printed" ] || { echo "no result of: ${*:2}"; return 1; }
    exits_with 1 grep -vE -e "$1" <<<"$printed"
}

gives() { # gives VALUE COMMAND…: the command succeeds, and prints this value, which is not empty
    local printed
    printed=$("${@:2}") && [ -n "$1" ] && [ "$printed" = "$1" ] || { echo "\"$printed\" instead of \"$1\": ${*:2}"; return 1; }
}

differs_from() { # differs_from VALUE COMMAND…: the command succeeds, and prints another value. Neither is empty
    local printed
    printed=$("${@:2}") && [ -n "$1" ] && [ -n "$printed" ] && [ "$printed" != "$1" ] ||
        { echo "\"$printed\" after \"$1\": ${*:2}"; return 1; }
}

exits_with() { # exits_with PATTERN COMMAND…: the pattern matches the command's whole status
    "${@:2}"
    [[ $? =~ ^($1)$ ]]
}

greps_none() { # greps_none HOST ARGUMENT…: grep reads all its files on the host, and finds nothing
    on "$1" sh -c 'grep "$@"; [ $? = 1 ]' grep "${@:2}"
}

absent() { # absent HOST GLOB…: the host has no such file, folder or link
    prints_no . on "$1" sh -c 'for path in $*; do if [ -e "$path" ] || [ -L "$path" ]; then echo "$path"; fi; done' absent "${@:2}"
}

inactive() { # inactive HOST UNIT…: none of them runs or waits to restart
    prints_only '^(ActiveState=(inactive|failed))?$' on "$1" systemctl show --property ActiveState "${@:2}"
}

runs_no() { # runs_no HOST PATTERN: no process has such a command line. A kernel thread keeps the name of its last work
    prints_no "$2" on "$1" sh -c 'ps -eww --format args= | grep -v "^\[kworker/"'
}

runs_no_replaced_program() { # runs_no_replaced_program HOST, but for a relay, which finishes its connections
    # Kernel threads and zombies have no program.
    prints_no 'trireme \(deleted\)' on "$1" sh -c 'for one in /proc/[0-9]*; do grep -qszx relay $one/cmdline || readlink $one/exe; done
        readlink /proc/1/exe'
}

runs_relay() { # runs_relay HOST: the load balancer is the installed program without privileges, and HAProxy has no port and no file
    on "$1" sh -ec 'cd /proc/$(systemctl show --value --property MainPID trireme-haproxy)
        [ "$(readlink exe)" = /usr/bin/trireme ]; grep -E "^Uid:(\s+65534){4}" status; [ ! -e /etc/trireme/haproxy.cfg ]' &&
        prints_no haproxy on "$1" ss -Htlnp sport = :6443
}

diagnosis() { # diagnosis MASTER: prints what doctor says there. It succeeds if doctor reaches a verdict, with or without problems
    local printed
    printed=$(on "$1" trireme doctor 2>&1)
    echo "$printed"
    grep -qE '^(Nothing is wrong|No problem was found|error: the cluster has [0-9]+ problem)' <<<"$printed"
}

is_dropped() { # is_dropped POD URL: the pod's request gets no answer, so BusyBox's timeout ends it with SIGTERM
    k exec "$1" -- sh -c 'timeout 2 wget -qO- "$0"; [ $? = 143 ]' "$2"
}
