# Sourced, not run. OpenTofu creates, changes and destroys an application, and sees no drift in between.
conda=(opentofu=1.11.5 terraform-provider-kubernetes=3.1.0)

job() {
    export KUBE_CONFIG_PATH=$KUBECONFIG TF_VAR_namespace=$namespace TF_CLI_ARGS=-no-color
    tofu init -plugin-dir "$prefix/plugins"
    for release in 1 2; do
        tofu apply -auto-approve -var "release=$release"
        tofu plan -detailed-exitcode -var "release=$release"
        eventually prints "^web:$release " kubectl exec statefulset/store -- wget -qO- http://web
    done
    tofu destroy -auto-approve -var release=2
    eventually is_empty deployments,statefulsets,services,jobs,cronjobs,secrets,pods
}
