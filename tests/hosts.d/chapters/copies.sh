# Copies of a worker's and a master's disk are booted beside their originals; one later replaces its original.

. tests/hosts.d/cluster.sh

observer=h1

copy() { # copy ORIGINAL HOST [MACHINE-ID]: boots a copy with its own name and address
    local id=${3:-$(on "$1" cat /etc/machine-id)}
    copy_disk "$1" "$2" && in_files_of "$2" sh -c "echo $2 >etc/hostname && echo $id >etc/machine-id" && boot "$2"
}

says() { # says HOST: the journal and doctor of a copy say what it is
    until_true 40 eval "on $1 journalctl -b -u trireme -u kubelet | grep 'is a copy of the host'" && refused "is a copy of" on "$1" trireme doctor
}

at() { # at NODE HOST: the Node is Ready, and has the address of that host
    k get node "$1" --output wide | grep " Ready .* ${address[$2]} "
}

idle() { # idle HOST: it runs no pod
    runs_no "$1" '^sleep '
}

stopped() { # stopped HOST
    inactive "$1" trireme kubelet trireme-keepalived
}

whole() { # both masters are members, and all Nodes are where they were
    writes h1 && at h2 h2 && at h3 h3 && json 'sum(host["store"] is not None for host in it["hosts"]) == 2' on h1 trireme status -o json
}

new_id() { # new_id HOST: the machine gets another ID, and reboots
    crash "$1" && in_files_of "$1" sh -c 'echo 33333333333333333333333333333333 >etc/machine-id' && boot "$1"
}

goes_on() { new_id h3 && until_true 40 on h3 pgrep -f '^sleep ' && renews h3; }

hosts h1 h2 h3
step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint --dedicated
step "h2, h3: trireme join" eval 'join_node h2 $(dedicated) && join_node h3 $(on h1 trireme token create)'
step "a pod on h3" eval 'k run only --image=trireme.local/pause:1 --command -- sleep 3600 && k wait --for=condition=Ready pod/only'

step "h4 is a copy of the worker, with the same machine ID" copy h3 h4
step "h5 is a copy of a master, with another" copy h2 h5 55555555555555555555555555555555
step "the master's copy says so, and stops" eval 'says h5 && until_true 10 stopped h5'
for command in "leave --yes" "remove h1" "recover --yes" move; do
    step "trireme $command is refused there" refused "is a copy of the host h2" on h5 trireme $command
done
step "its reset cleans only itself" eval 'on h5 trireme reset --force | grep "was a copy of h2" && on h5 test ! -e /etc/kubernetes/pki'
step "the worker's copy says so, and runs no pod" eval 'says h4 && idle h4'
step "doctor on a master names it" until_true 20 refused "${address[h4]} is a copy of" on h1 trireme doctor
for command in "leave --yes" move; do
    step "trireme $command is refused there" refused "is a copy of the host h3" on h4 trireme $command
done
step "the cluster is whole" whole

step "the worker gets another machine ID, and goes on" goes_on
step "the copy has not used the gap" eval 'idle h4 && at h3 h3'
step "the worker is lost, and trireme move lets the copy replace it" eval 'lose_power h3 && on h4 trireme move && until_true 30 at h3 h4'
step "the former worker comes back, and gives way" eval 'boot h3 && says h3 && idle h3 && at h3 h4'
step "its reset leaves the Node" eval 'on h3 trireme reset --force >"$work/output" && ! grep "delete node" "$work/output" && renews h3'
