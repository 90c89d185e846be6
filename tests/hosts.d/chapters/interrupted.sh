# init, join and upgrade are killed in each of their steps. They can be run again, and a reset takes a master's setup back.

. tests/hosts.d/cluster.sh

observer=h1
# An option that each command saves in config.yaml, where its next run finds it.
option="--kubelet-arg=--eviction-hard=memory.available<100Mi,nodefs.available<1Gi"
init="trireme init --endpoint $endpoint $option"

taken_back() { # taken_back HOST: a reset leaves no keys, no store and no member
    on "$1" trireme reset --force | tee "$work/reset" && ! grep -F "still a member" "$work/reset" &&
        absent "$1" /etc/kubernetes/pki /var/lib/trireme/store /etc/trireme/host.json
}

alone() { # h1 is the store's only member, and accepts writes
    until_true 20 writes h1 && until_true 20 json "len(it['hosts']) == 1" on h1 trireme status -o json
}

half_a_ca() { # init was killed between a CA's key and its certificate
    killed_after "certificates and" h1 $init && on h1 rm /etc/kubernetes/pki/etcd/ca.crt
}

without_dns() { # the host's firewall keeps pods from the API: init says so, and is stopped
    on h1 nft 'table ip closed { chain input { type filter hook input priority 0; iifname "cni0" tcp dport 6443 drop; }; }' &&
        on h1 sh -c '"$@" >/run/init.log 2>&1 & until grep "does not reach the API" /run/init.log; do
            kill -0 $! || { cat /run/init.log; exit 1; }; sleep 0.2; done; kill $!; ! wait $!' init $init &&
        on h1 nft delete table ip closed
}

bad_packages() { # an interrupted download, and a package that needs one that no host has
    head --bytes 5000000 "$package" >"$shared/cut.deb" && rm -r "$work/files/usr" &&
        sed -i 's/^Depends: /&absent, /' "$work/files/DEBIAN/control" && dpkg-deb --root-owner-group --build "$work/files" "$shared/needy.deb" &&
        refused "is damaged, and nothing was changed" on h1 trireme upgrade --ssh "$ssh" /shared/cut.deb &&
        refused "h3: apt-get satisfy 'absent'" on h1 trireme upgrade --ssh "$ssh" /shared/needy.deb && all_run trireme
}

dpkg_killed() { # the upgrade of h3 is killed while dpkg unpacks the program
    on h3 bash -c 'set -m; trireme upgrade --here /shared/lower.deb &
        until [ -e /usr/bin/trireme.dpkg-new ]; do kill -0 $! || exit 1; done; kill -KILL -- -$!; wait $!; [ $? = 137 ]' &&
        differs_from installed on h3 dpkg-query --show --showformat '${db:Status-Status}' trireme
}

all_run() { # all_run NAME: all hosts run the program of /shared/NAME.deb
    local host
    for host in $(booted); do
        [ "$(on "$host" dpkg-query -W -f '${db:Status-Status} ${Version}' trireme)" = "installed $(dpkg-deb -f "$shared/$1.deb" Version)" ] &&
            runs_no_replaced_program "$host" || return 1
    done
}

healthy() { # trireme doctor's only complaint is that two masters tolerate no loss
    refused "the cluster has 1 problem" well && grep -F "store: 2 of 2 members answer" "$work/refused"
}

hosts h1 h2 h3
step "h1: init is killed while it makes the CAs" half_a_ca
step "join does not build on its files" refused "its trireme init has not finished" \
    on h1 trireme join ${address[h2]} --token abcdef.0123456789abcdef --discovery-token-ca-cert-hash sha256:00
step "init goes on, and says why DNS is not ready" without_dns
step "other options are refused now" refused "with the same options" on h1 $init --name other
step "a reset takes it back" taken_back h1
step "h1: init is killed at each step" killed_at_each_step h1 $init
step "its DNS is ready when it ends" eval 'k -n kube-system get pods -l k8s-app=kube-dns | grep " 1/1 "'

join="$(on h1 trireme token create) $option" master="$(on h1 trireme token create --master) $option"
step "h2: join --master is killed when its member is added" killed_after "add the store member" h2 $master
step "h1 keeps its majority" writes h1
step "a reset takes it back" eval 'taken_back h2 && alone'
step "h2: join --master is killed when its member votes" killed_after "is a voter" h2 $master
step "a reset takes it back" eval 'taken_back h2 && alone'
step "h2: join --master is killed at each step" killed_at_each_step h2 $master
step "h3: join is killed at each step" killed_at_each_step h3 $join
step "the demo app" eval 'demo && until_true 30 by_name'

step "h1 reaches root on the others" keys
step "a package of a lower version" lower_package
step "packages that cannot be installed change no host" bad_packages
step "h3: upgrade --here is killed in dpkg" dpkg_killed
step "h3: upgrade --here PACKAGE is killed at each step" killed_at_each_step h3 trireme upgrade --here /shared/lower.deb
step "h2: upgrade --here is killed at each step" killed_at_each_step h2 trireme upgrade --here
kill_after=4 step "upgrade over SSH is killed on each host" killed_at_each_step h1 trireme upgrade --ssh "$ssh" /shared/lower.deb
step "all hosts run that package" all_run lower
step "the cluster is healthy" eval 'until_true 60 healthy && master_nodes h1 h2 && ready 1 && until_true 30 by_name'
