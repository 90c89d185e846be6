# Sourced, not run. It follows cluster.sh. Hosts without Trireme, and h5 as an operator's machine that reaches them as the user admin.
# shellcheck disable=SC2154 # the variables are those of library.sh

observer=h1
with_packages ansible-core cloud-init curl python3-apt sudo
ssh-keygen -q -N '' -t ed25519 -f "$shared/key"

make_bare() { # make_bare HOST
    [ "$1" != h5 ] || { install_trireme h5 && on h5 install -D --mode 600 /shared/key /root/.ssh/id_ed25519; return; }
    on "$1" sh -ec 'useradd --create-home admin; install -D --mode 644 /shared/key.pub ~admin/.ssh/authorized_keys
        echo "admin ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/admin; : >/etc/apt/sources.list' && fit_containerd "$1"
}

laptop() { on h5 LC_ALL=C.UTF-8 env --chdir /root "$@"; }
trust() { laptop sh -c "ssh-keyscan ${address[$1]} >>.ssh/known_hosts"; } # trust HOST
example() { manual "$@" | sed 's/10\.0\.0\./10.92.0./g'; }                # example PAGE NUMBER, with the hosts' addresses
all_states() { state_of h1 && state_of h2 && state_of h3; }
