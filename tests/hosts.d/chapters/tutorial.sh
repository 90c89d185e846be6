# The files and commands of docs/tutorial.md: from three bare hosts to a shop with HTTPS, a standby and backups, and a power cut.

. tests/hosts.d/s3.sh
. tests/hosts.d/laptop.sh
. tests/hosts.d/traefik.sh

export loop_devices=1
with_packages busybox curl openssl sudo # Debian installs this BusyBox by default, and it must stay

block() { # block NUMBER LANGUAGE: that block of the page, with this network's addresses and bucket, and without questions
    example tutorial "$@" | sed "s|YOUR_ID|backup|; s|YOUR_SECRET|$secret|; s|my-backups|backups|; s|^trireme apply|& --yes|
        s|^ssh -t admin@[0-9.]* \(.* volume failover .*\)|ssh admin@${address[$observer]} \1 --yes|
        s|https://s3.example.com|https://$gateway:8334\n    s3-ca-file: /shared/ca.crt|"
}

append() { block "$1" yaml | laptop tee --append "$2"; } # append NUMBER FILE

follow() { # follow NUMBER: runs that block of commands, with the exported variables and the functions of the earlier ones
    local commands
    commands=$(block "$1" sh) && laptop timeout $((400 * slowness)) bash -e -o pipefail -c ". ./session
        $commands
        { export -p; declare -f; } >session" </dev/null
}

has_blocks() { gives "$1" grep -c "^ *\`\`\`$2" "$repository/docs/tutorial.md"; } # has_blocks COUNT LANGUAGE
shop_node() { k get pod shop-0 --output 'jsonpath={.spec.nodeName}'; }

surroundings() {
    s3 && shell "s3.bucket.create -name backups" && traefik_image && each trust h1 h2 h3 &&
        laptop ln -s /shared/trireme.deb && laptop touch session
}

created() { append 1 cluster.yaml && follow 1 && master_nodes h1 h2 h3 && on h1 dpkg --verify busybox; }
deployed() { append 2 shop.yaml && follow 2; }
published() { follow 3 && prints '^oars$' follow 4; }
backed_up() { follow 5 && append 3 cluster.yaml && follow 6 && prints '\bverified' on h1 trireme volume backups orders; }

keeps_password() { # a colleague's machine lacks it
    laptop mv cluster.password kept && laptop trireme apply cluster.yaml --yes && laptop cmp kept cluster.password &&
        prints "Nothing was changed" laptop trireme apply cluster.yaml
}

unplugged() {
    lost=$(shop_node) || return 1
    if [ "$lost" = h1 ]; then observer=h2; fi
    lose_power "$lost" && prints "gives up all writes after" follow 8
}

failed_over() {
    follow 9 && follow 10 | tee "$work/orders" && gives $'oars\nsails' head -2 "$work/orders" && differs_from "$lost" shop_node
}

returned() { boot "$lost" && until_true 240 prints '^Nothing is wrong' follow 11 && until_true 60 prints Released k get pv; }

step "the page has no other commands than those below" has_blocks 11 sh
step "and no other files" has_blocks 3 yaml
installer=make_bare hosts h1 h2 h3 h5
step "a bucket, Traefik's image and the package" surroundings
step "1. the cluster" created
step "2. the shop" deployed
step "3. an order over HTTPS" published
step "4. the backups" backed_up
step "trireme apply makes no second password" keeps_password
step "5. an order that no backup has" prints '^sails$' follow 7
target=60 step "the shop's host loses power, and the claim names the choice" unplugged
step "after the failover, both orders are there" failed_over
step "the host returns, and trireme doctor finds nothing" returned
