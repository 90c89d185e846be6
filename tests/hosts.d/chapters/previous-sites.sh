# The upgrade of a cluster of the last release (TRIREME_PREVIOUS) with Traefik keeps its sites, and lists the exceptions. Nobody types a
# command for the new defaults. Traefik has no image here.

. tests/hosts.d/network.sh

sites() {
    k create namespace shop && k create namespace blog && k --namespace shop create ingress shop --rule 'a.example.com/*=shop:80,tls=shop' &&
        k --namespace blog create ingress blog --rule 'a.example.com/blog*=blog:80' --rule '*.blog.example.com/*=blog:80'
}

traefik_nodes() { k --namespace kube-system get pods --output 'custom-columns=:.metadata.name,:.spec.nodeName' | awk '/^traefik/ { print $2 }' | sort -u | xargs; }

lists_them() {
    diagnosis h1 >"$work/answer" && grep -x -e '- a.example.com: in blog, shop' "$work/answer" && grep -x -e '- shop/shop' "$work/answer" &&
        grep -xF -e '- *.blog.example.com: in blog' "$work/answer" &&
        gives upgrade k --namespace shop get ingress shop --output 'jsonpath={.metadata.annotations.trireme\.io/allow-http}'
}

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
deb=/shared/previous.deb hosts h1 h2
step "h1: trireme init, without hardening" eval 'on h1 trireme init --ingress traefik --hardening none &&
    on h1 sed -i /^hardening:/d /etc/trireme/config.yaml'
step "h2: trireme join" on h2 $(on h1 trireme token create)
step "two namespaces share a host name, and Traefik is on both nodes" eval 'sites && keys && until_true 60 gives "h1 h2" traefik_nodes'
step "trireme upgrade, and the defaults that follow" eval 'on h1 trireme upgrade --ssh "$ssh" /shared/trireme.deb && until_true 300 has_defaults'
step "the cluster has the tunnel and the hardening" eval 'on h2 wg show trireme-wg && on h1 test -s /var/log/trireme/audit.log'
step "Traefik stays on the worker" eval 'k get node h2 --show-labels | grep -F node-restriction.kubernetes.io/ingress=true && gives "h1 h2" traefik_nodes'
step "trireme doctor lists the overlap, the wildcard, and the site that stays on HTTP" lists_them
