# Sourced, not run. k9s, in a terminal, shows its views, a pod's log and a shell.
conda=(k9s=0.50.18 tmux)

terminal() {
    tmux -S "$scratch/tmux" "$@"
}

shows() { # shows PATTERN
    eventually prints "$1" terminal capture-pane -p
}

job() {
    local view
    deploy_web
    kubectl run talker --image demo.local/web:1 --command -- sh -c 'echo hello from the log; exec sleep 600'
    kubectl wait --for condition=Ready pod/talker --timeout 3m
    echo 'k9s: {skipLatestRevCheck: true}' >config.yaml
    K9S_CONFIG_DIR=$PWD terminal new-session -d -x 200 -y 50 k9s --splashless --namespace "$namespace"
    shows 'talker .* Running'
    for view in 'deployments:web +2/2' 'replicasets:web-\w+ +2' 'services:web +ClusterIP' 'endpoints:web .*:8080' 'nodes:w?m?1 +Ready' \
        'events:Scheduled' 'configmaps:kube-root-ca.crt' 'serviceaccounts:default +0' 'clusterroles:cluster-admin' 'pods:talker .* Running'; do
        terminal send-keys ":${view%%:*}" Enter
        shows "${view#*:}"
    done
    terminal send-keys l
    shows 'hello from the log'
    terminal send-keys Escape
    shows 'talker .* Running'
    terminal send-keys s
    shows '# *$'
    # shellcheck disable=SC2016 # the pod's shell expands it
    terminal send-keys 'echo $((6 * 7))' Enter
    shows '^42$'
}

clean_up() {
    terminal kill-server
}
