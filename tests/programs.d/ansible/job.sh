# Sourced, not run. Ansible's kubernetes.core applies, executes, copies, scales, rolls back and drains.
pypi=(ansible==12.3.0 kubernetes==35.0.0 jsonpatch)

job() {
    deploy_web
    ansible-playbook --inventory localhost, --connection local --extra-vars "ansible_python_interpreter=$prefix/bin/python space=$namespace" play.yml
}
