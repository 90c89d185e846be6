# Masters restart, certificates are renewed and the CAs are rotated while the API is polled.

. tests/hosts.d/cluster.sh

restarted() { # restarts one master after the other
    local host
    for host in h1 h4 h5; do
        on $host systemctl restart trireme && until_true 30 well || return 1
    done
}

renewed() { # all certificates of a master are renewed, and its servers use them
    local old
    old=$(on h4 sha256sum /etc/kubernetes/pki/apiserver.crt) && on h4 trireme certs renew && sleep 8 &&
        differs_from "$old" on h4 sha256sum /etc/kubernetes/pki/apiserver.crt && on h4 trireme certs && well
}

# A certificate of h4 that expires in 80 days. The agent checks soon after it starts, and then hourly.
aged() {
    local pki=/etc/kubernetes/pki
    local file=$pki/front-proxy-client
    on h4 sh -c "printf 'extendedKeyUsage=clientAuth\nauthorityKeyIdentifier=keyid\n' >/root/extensions &&
        openssl req -new -key $file.key -subj /CN=front-proxy-client -out /root/request &&
        openssl x509 -req -in /root/request -extfile /root/extensions -days 80 -set_serial 1 \
            -CA $pki/front-proxy-ca.crt -CAkey $pki/front-proxy-ca.key -out $file.crt" &&
        on h4 systemctl restart trireme &&
        until_true 60 on h4 openssl x509 -in $file.crt -noout -checkend $((300 * 24 * 3600)) && until_true 30 well
}

authority() { # authority HOST FILE: prints the certificate's issuer
    on "$1" cat "$2" | openssl x509 -noout -issuer | sed 's/.*= *//'
}

keep_credentials() { # the administrator's kubeconfig, and its certificate with the key
    on h1 cp /root/.kube/config /root/former.conf && admin_identity >"$shared/former.pem"
}

rotated() { # the cluster gets new CAs, which sign every certificate
    on h1 trireme certs rotate-ca --ssh "$ssh" || return 1
    local new host
    new=$(authority h1 /etc/kubernetes/pki/ca.crt) && [ "$new" != kubernetes ] || return 1
    for host in h1 h4 h5; do [ "$(authority $host /etc/kubernetes/pki/apiserver.crt)" = "$new" ] || return 1; done
    for host in h2 h3; do [ "$(authority $host /var/lib/kubelet/pki/kubelet-client-current.pem)" = "$new" ] || return 1; done
    on h1 kubectl --kubeconfig /root/former.conf get nodes && handshake 6443 -tls1_2 -cert /shared/former.pem && well
}

finished() { # certificates of the old CAs are no longer accepted. kubectl does not always print the reason
    on h1 trireme certs rotate-ca --finish --ssh "$ssh" && well &&
        exits_with 1 on h1 kubectl --kubeconfig /root/former.conf get nodes &&
        refused "unknown ca" handshake 6443 -tls1_2 -cert /shared/former.pem
}

five_hosts
for host in h4 h2; do step "$host: trireme certs as JSON" json "it[0]['days'] > 0" on $host trireme certs -o json; done
step "masters restart, every request is answered" polled restarted
step "certificates are renewed, every request is answered" polled renewed
step "a certificate near its end is renewed by itself" aged
step "h1 reaches root on the others" keys
step "the old credentials are kept" keep_credentials
step "the cluster gets new authorities, every request is answered" polled rotated
step "the former ones end, every request is answered" polled finished
step "the app still answers" until_true 20 answers h3
step "a user gets a kubeconfig" on h1 sh -c \
    'trireme kubeconfig ada --group builders --out ada.conf && kubectl create clusterrolebinding builders --clusterrole=view \
        --group=builders && kubectl --kubeconfig ada.conf get pods'
step "and one with several groups" on h1 sh -c \
    'trireme kubeconfig bob --group one --group two --group builders --out bob.conf && kubectl --kubeconfig bob.conf get pods &&
        kubectl --kubeconfig bob.conf auth whoami >bob && grep -w one bob && grep -w two bob'
join=$(on h1 trireme token create)
step "h3 is reset, and joins with the new CA's hash" eval 'on h3 trireme reset --force && join_node h3 $join'
