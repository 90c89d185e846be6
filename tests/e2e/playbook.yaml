# Exercises Ansible's collection kubernetes.core against the cluster that KUBECONFIG names.
- hosts: localhost
  gather_facts: false
  vars:
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
  tasks:
    - name: Create a Deployment
      kubernetes.core.k8s:
        definition:
          apiVersion: apps/v1
          kind: Deployment
          metadata: {name: ansible, namespace: default}
          spec:
            replicas: 0
            selector: {matchLabels: {app: ansible}}
            template:
              metadata: {labels: {app: ansible}}
              spec:
                terminationGracePeriodSeconds: 1
                containers: [{name: web, image: "demo.local/web:1"}]

    # The module sends a strategic merge patch with `kind: Deployment` to the subresource `scale`.
    - name: Scale it, and wait for its pod
      kubernetes.core.k8s_scale:
        api_version: apps/v1
        kind: Deployment
        namespace: default
        name: ansible
        replicas: 1
        wait_sleep: 1
        wait_timeout: 60
      register: scaled
      failed_when: scaled is failed or scaled.result.status.readyReplicas != 1

    - name: Delete it
      kubernetes.core.k8s: {state: absent, api_version: apps/v1, kind: Deployment, namespace: default, name: ansible}
