# Hosts leave, are removed and join again in other roles; the package is purged, and the archive installed.

. tests/hosts.d/cluster.sh

expired() {
    local line
    line=$(on h1 trireme token create --master --ttl 2s) &&
        until_true 30 refused "not found" on h1 kubectl --namespace kube-system get secret kubeadm-certs &&
        refused "does not take the token" on h3 $line
}

revoked() {
    local line id
    line=$(on h1 trireme token create) && id=${line#*--token } && id=${id%%.*} && on h1 trireme token list | grep "^$id" &&
        on h1 trireme token revoke "$id" && refused "does not take the token" on h3 $line
}

too_new() { # too_new WORD…: runs a join command with this build posing as Kubernetes 1.99
    local version
    version=$(dpkg-deb --field "$package" Kubernetes-API) &&
        on h3 sh -c "sed 's/$version/v1.99.0/g' /usr/bin/trireme >/var/tmp/trireme && chmod 755 /var/tmp/trireme" &&
        refused "too far from" on h3 /var/tmp/trireme "${@:2}"
}

# taken TEXT HOST COMMAND…: h3 cannot join with that host's address. A route makes the address look like a NAT address
# of h3, so only the cluster can detect the conflict.
taken() {
    local route=("${address[$2]}" via 10.92.0.254) done=0
    on h3 ip route add "${route[@]}" && refused "$1" on h3 "${@:3}" --address "${address[$2]}" || done=1
    on h3 ip route delete "${route[@]}" && return $done
}

archived() { # archived HOST: Trireme is installed from the archive for other distributions
    make_archive && on "$1" sh -c 'tar -xzf /shared/trireme-*.tar.gz -C /root && /root/trireme-*/install /usr'
}

purged() { on h3 dpkg --purge trireme && absent h3 /usr/bin/trireme /etc/trireme /var/lib/trireme; }

five_hosts
step "a host of a cluster keeps its program" refused "trireme leave" on h3 dpkg --purge trireme
step "h3: trireme leave" on h3 trireme leave --yes
step "its pods have moved" until_true 60 gives "h2 h2" placed
step "h3: the package is purged" purged
step "h3: apt-get install finds all that it depends on" on h3 apt-get install --yes /shared/trireme.deb
step "manual page and completion know trireme join" on h3 bash -c 'zgrep -q join /usr/share/man/man1/trireme.1.gz &&
    . /usr/share/bash-completion/completions/trireme && COMP_WORDS=(trireme jo) COMP_CWORD=1 && _trireme trireme jo trireme &&
    [ "${COMPREPLY[*]}" = join ]'
step "h3: apt-get purge" on h3 sh -c 'apt-get purge --yes trireme && test ! -e /usr/bin/trireme'
step "h3: the archive is installed" archived h3
step "an expired token is refused, and deleted with the keys" expired
step "a revoked token is refused" revoked
join=$(on h1 trireme token create) master=$(dedicated)
step "a host of a version too far away is refused" too_new $join
step "a Ready worker's name is refused" refused "has a node h2, and it is Ready" on h3 $join --name h2
step "its address is refused" taken "is taken by the node h2" h2 $join
step "to a master, too" taken "is taken by the node h2" h2 $master
step "a master's address is refused" taken "is taken by the master h5" h5 $join
step "and nothing was changed" on h3 test ! -e /etc/trireme -a ! -e /etc/kubernetes/pki
step "a host that answers is not removed" refused "still answers" on h1 trireme remove h2
step "h3 becomes a fourth master" eval 'on h1 kubectl delete node h3 && join_node h3 $master'
step "h1, the first one, leaves" eval 'on h1 trireme leave --yes && until_true 30 well && writes h4'
step "h1 joins again" join_node h1 $master
step "h3 is lost, and removed" eval 'crash h3 && until_true 30 on h1 trireme remove h3 && until_true 30 well'
step "h3 is repaired" eval 'boot h3 && on h3 trireme reset --force'
join=$(on h1 trireme token create)
step "h3 joins as a worker again" join_node h3 $join
