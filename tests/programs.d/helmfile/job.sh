# Sourced, not run. helmfile installs two releases in their order, upgrades them, and removes them.
conda=(helmfile=1.5.2 kubernetes-helm=4.2.0)

job() {
    helm create app
    for RELEASE in 1 2; do
        export RELEASE
        helmfile sync
        eventually prints "^web:$RELEASE back-" kubectl exec deployment/front -- wget -qO- http://back:8080
    done
    prints '^2 .*deployed' helm history front
    helmfile destroy
    eventually is_empty deployments,services,secrets,pods
}
