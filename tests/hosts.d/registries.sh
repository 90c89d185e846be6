# Sourced, not run. Registries, a proxy and image archives for whole hosts.

. tests/hosts.d/cluster.sh

outside=10.93.0.1 # only the proxy has a route to it
password=planted-registry-password

archive() { # archive NAME FILE: a new image of BusyBox, as docker save writes it
    local folder layer
    folder=$(mktemp -d -p "$work") && mkdir -p "$folder/root/bin" && cp /bin/busybox "$folder/root/bin/sleep" &&
        echo "$1" >"$folder/root/name" && tar -C "$folder/root" -cf "$folder/layer.tar" . &&
        layer=$(sha256sum <"$folder/layer.tar" | cut -d' ' -f1) || return 1
    echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"config\": {\"Cmd\": [\"/bin/sleep\", \"999\"]},
        \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"sha256:$layer\"]}}" >"$folder/config.json"
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.tar\"]}]" >"$folder/manifest.json"
    tar -C "$folder" --auto-compress -cf "$2" manifest.json config.json layer.tar
}

# shellcheck disable=SC2046
servers() { # a registry with TLS and a password on port 5000, its images without either on port 5001, and a proxy
    local storage="storage: {filesystem: {rootdirectory: $work/registry}}"
    install_packages "$work/packages.log" $(missing_packages docker-registry apache2-utils tinyproxy-bin openssl) &&
        ip -n "$switch" address add $outside/32 dev lo && htpasswd -cbB "$work/htpasswd" puller $password &&
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry -days 1 \
            -addext "subjectAltName=IP:$gateway,IP:$outside" -keyout "$work/registry.key" -out "$shared/ca.crt" || return 1
    echo "{version: 0.1, $storage, auth: {htpasswd: {realm: test, path: $work/htpasswd}},
        http: {addr: ':5000', tls: {certificate: $shared/ca.crt, key: $work/registry.key}}}" >"$work/private.yaml"
    echo "{version: 0.1, $storage, http: {addr: ':5001'}}" >"$work/plain.yaml"
    printf 'Listen %s\nPort 3128\nBasicAuth node planted-proxy-password\n' $gateway >"$work/proxy.conf"
    serve docker-registry serve "$work/private.yaml" && serve docker-registry serve "$work/plain.yaml" &&
        serve tinyproxy -d -c "$work/proxy.conf" && until_true 10 ip netns exec "$switch" curl --fail http://$gateway:5001/v2/
}

is_unconfigured() { # is_unconfigured HOST RUNTIME: it has no file for a registry, and no proxy
    prints_no . on "$1" find /etc -path "/etc/$2/certs.d/*" -type f &&
        greps_none "$1" PROXY "/proc/$(on "$1" systemctl show --value --property MainPID "$2")/environ"
}

push() { # push PATH…: from h1, so that h2 has to download the layers
    local path
    for path in "$@"; do
        archive "$gateway:5001/$path" "$shared/push.tar" && on h1 ctr images import --no-unpack /shared/push.tar &&
            on h1 ctr images push --plain-http "$gateway:5001/$path" || return 1
    done
}
