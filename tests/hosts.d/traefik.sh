# Sourced, not run. Gives the hosts Traefik's image without a registry, from the program TRIREME_TRAEFIK.
# shellcheck disable=SC2154 # the variables are those of library.sh

# An image with the name of Traefik's own, which has only the program, its loader and its libraries. Its patch release may differ.
traefik_image() {
    local root=$work/image/root program=$TRIREME_TRAEFIK name version host
    name=$(sed -n 's/^ *image: //p' "$repository/deploy/ingress/traefik.yaml") &&
        version=${name##*:v} && "$program" version | grep -F " ${version%.*}." && install -D "$program" "$root/traefik" &&
        { ldd "$program"; readelf --program-headers "$program"; true; } | { grep -o '/lib[^] ]*' || true; } |
        xargs -r cp --dereference --parents --target-directory "$root" &&
        tar -C "$root" -cf "$work/image/layer.tar" . &&
        printf '{"architecture": "%s", "os": "linux", "config": {"Entrypoint": ["/traefik"]}, "rootfs": {"type": "layers",
            "diff_ids": ["sha256:%s"]}}' "$(dpkg --print-architecture)" "$(sha256sum <"$work/image/layer.tar" | cut -d' ' -f1)" \
            >"$work/image/config.json" &&
        echo "[{\"Config\": \"config.json\", \"Layers\": [\"layer.tar\"], \"RepoTags\": [\"$name\"]}]" >"$work/image/manifest.json" &&
        tar -C "$work/image" -cf "$shared/traefik.tar" manifest.json config.json layer.tar || return 1
    for host in $(booted); do on "$host" ctr --namespace k8s.io images import /shared/traefik.tar && synced "$host" || return 1; done
}
