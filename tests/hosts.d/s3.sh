# Sourced, not run. An S3 server on the hosts' network, from SeaweedFS's weed. $bucket has the flags that name it.

declare -F on >/dev/null || . tests/hosts.d/cluster.sh

shell() { ip netns exec "$switch" weed shell -master "$gateway:9333" <<<"$1"; }
secret=$(head -c 15 /dev/urandom | base64)
bucket=(--backup-s3-bucket backups/site-1 --backup-s3-endpoint "https://$gateway:8334" --backup-s3-ca-file /shared/ca.crt
    --backup-s3-interval 2s --backup-s3-part-size 5)

s3() {
    local new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    mkdir "$work/s3" && $new -subj /CN=ca -keyout "$work/ca.key" -out "$shared/ca.crt" &&
        $new -subj /CN=s3 -CA "$shared/ca.crt" -CAkey "$work/ca.key" -addext basicConstraints=CA:false \
            -addext "subjectAltName=IP:$gateway" -keyout "$work/s3.key" -out "$work/s3.crt" || return 1
    echo "{\"identities\": [{\"name\": \"backup\", \"actions\": [\"Read\", \"Write\", \"List\"],
        \"credentials\": [{\"accessKey\": \"backup\", \"secretKey\": \"$secret\"}]}]}" >"$work/s3.json"
    # Within `weed server`, the S3 gateway of version 4.18 reconnects to its master in a busy loop.
    serve weed server -dir "$work/s3" -ip "$gateway" -master.volumeSizeLimitMB 50 -volume.max 50 -filer
    serve weed s3 -filer "$gateway:8888" -ip.bind "$gateway" -config "$work/s3.json" -port.https 8334 -cert.file "$work/s3.crt" \
        -key.file "$work/s3.key" -localSocket "$work/s3.sock"
    until_true 60 ip netns exec "$switch" curl --noproxy '*' --cacert "$shared/ca.crt" "https://$gateway:8334"
}

credentials() { # credentials HOST SECRET
    on "$1" install -D --mode 600 /dev/stdin /root/.aws/credentials \
        <<<$'[default]\naws_access_key_id = backup\naws_secret_access_key = '"$2"
}

password() { on "$1" install -D --mode 600 /dev/stdin /etc/trireme/backup.password <<<"${2:-correct horse}"; } # password HOST [TEXT]
