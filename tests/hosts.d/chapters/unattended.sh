# The manual's examples for cloud-init and Ansible form one cluster in any order, and a reinstalled first master makes no second one.

. tests/hosts.d/cluster.sh
. tests/hosts.d/laptop.sh

secret() { grep "^$1:" "$work/secrets"; } # secret ROLE

surroundings() {
    laptop trireme token generate >"$work/secrets" && serve python3 -m http.server --bind "$gateway" --directory "$shared" 8000 &&
        each trust h1 h2 && example unattended 2 | laptop tee cluster.yaml && laptop ln -s /shared/trireme.deb &&
        printf '%s\n' '[masters]' 10.92.0.{1,2,3} '[workers]' '[masters:vars]' ansible_user=admin "trireme_secret=$(secret master)" | laptop tee inventory
}

cloud_init() { # cloud_init HOST ROLE: runs the stages of a boot, the last one in the background
    example unattended 1 | sed "s|SECRET|$(secret "$2")|; s|https://files.example.com|http://$gateway:8000|" |
        on "$1" install -D /dev/stdin /var/lib/cloud/seed/nocloud/user-data &&
        on "$1" tee /var/lib/cloud/seed/nocloud/meta-data <<<"{instance-id: $1, local-hostname: $1}" &&
        on "$1" tee /etc/cloud/cloud.cfg.d/99.cfg <<<'{datasource_list: [NoCloud], network: {config: disabled}, locale: false}' &&
        on "$1" sh -ec 'cloud-init init --local; cloud-init init; cloud-init modules --mode config; systemd-run cloud-init modules --mode final'
}

logs() { until_true 120 prints "$2" on "$1" cat /var/log/cloud-init-output.log; } # logs HOST PATTERN
ansible() { laptop ansible-playbook --inventory inventory --limit "${address[h1]},${address[h2]}" cluster.yaml </dev/null 2>&1 | cat; }

is_repeatable() {
    local before
    before=$(all_states) && ansible | tee "$work/ansible" && gives 2 grep -c 'changed=0 .*failed=0' "$work/ansible" &&
        prints "Nothing was changed" on h1 trireme init && prints "Nothing was changed" on h4 $(on h1 trireme token create) &&
        refused "with other options" on h1 trireme init --node-label a=b && gives "$before" all_states
}

edited() { set_key h4 node-label disk=ssd && on h4 trireme setup && until_true 30 prints h4 k get nodes --selector disk=ssd; }

write_file() { on "$1" install -D /dev/stdin /etc/trireme/config.yaml <<<"setup: {masters: [10.92.0.1, 10.92.0.2, 10.92.0.3], secret: '$2'}"; }
stranger() { write_file h5 "$(laptop trireme token generate | tail -1)" && refused "does not know this secret" laptop trireme setup --timeout 1s; }

expired() {
    on h1 trireme token revoke "$(secret worker | cut -d: -f2)" && write_file h5 "$(secret worker)" &&
        refused "trireme token activate" laptop trireme setup
}

reinstalled() {
    each lose_power h2 h3 && destroy h1 && boot h1 && install_trireme h1 && write_file h1 "$(secret master)" &&
        refused "no trireme setup waits" on h1 trireme setup --timeout 3s && absent h1 /etc/kubernetes/pki
}

rejoined() {
    observer=h2
    each boot h2 h3 && until_true 60 on h2 trireme remove h1 && on h2 trireme token activate && on h1 trireme setup && until_true 60 master_nodes h1 h2 h3
}

installer=make_bare hosts h1 h2 h3 h4 h5
step "the secrets, a web server and an inventory" surroundings
step "cloud-init on the worker" cloud_init h4 worker
step "and on the last master" cloud_init h3 master
step "it waits" logs h3 "no master has a cluster yet"
step "Ansible on the other masters" ansible
step "the last master joins" logs h3 "h3 is a master"
step "and so does the worker" logs h4 "h4 has joined"
step "trireme doctor finds nothing" until_true 60 well
step "cloud-init's output has no secret" greps_none h3 -F -e "$(secret master)" -e "$(secret worker | cut -d: -f2)" /var/log/cloud-init-output.log
step "Ansible, init and join change nothing the second time" is_repeatable
step "trireme setup applies an edited file" edited
step "a host with another secret does not join" stranger
step "nor does one with an ended secret" expired
step "a reinstalled first master waits while the others are off" reinstalled
step "and then joins them" rejoined
