# Sourced, not run. JupyterHub's KubeSpawner starts and stops a user's pod, whose claim keeps the user's files.
pypi=(jupyterhub-kubespawner==7.1.0)

job() {
    timeout 600 python spawn.py
    is_empty pods
}
