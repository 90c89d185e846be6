# Sourced, not run. The Python client kr8s lists, scales, executes and forwards a port.
pypi=(kr8s==0.20.15)

job() {
    deploy_web
    timeout 300 python client.py
}
