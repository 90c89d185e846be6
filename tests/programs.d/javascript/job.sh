# Sourced, not run. The official JavaScript client runs an informer, executes and forwards a port.
conda=(nodejs=22)

install_more() {
    npm install --prefix "$prefix/client" --no-audit --no-fund @kubernetes/client-node@1.3.0
}

job() {
    deploy_web
    ln -s "$prefix/client/node_modules" .
    timeout 300 node client.mjs
}
