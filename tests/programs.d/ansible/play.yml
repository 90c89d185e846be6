- hosts: localhost
  gather_facts: false
  vars:
    web: &web {api_version: apps/v1, kind: Deployment, name: web, namespace: "{{ space }}"}
  tasks:
  - name: Roll out the second release
    kubernetes.core.k8s:
      <<: *web
      wait: true
      definition: {spec: {template: {spec: {containers: [{name: web, image: "demo.local/web:2"}]}}}}
  - kubernetes.core.k8s_rollback: *web
  - kubernetes.core.k8s_scale: {<<: *web, replicas: 1, wait_timeout: 180}
  - name: Wait for one pod of the first release
    kubernetes.core.k8s_info: {kind: Pod, namespace: "{{ space }}"}
    register: pods
    until: pods.resources | map(attribute="spec.containers.0.image") | list == ["demo.local/web:1"]
    retries: 90
    delay: 2
  - ansible.builtin.set_fact: {pod: "{{ pods.resources[0] }}"}
  - kubernetes.core.k8s_cp: {namespace: "{{ space }}", pod: "{{ pod.metadata.name }}", remote_path: /tmp/note, content: hello}
  - kubernetes.core.k8s_exec: {namespace: "{{ space }}", pod: "{{ pod.metadata.name }}", command: cat /tmp/note}
    register: note
    failed_when: note.stdout != "hello"
  - block:
    - kubernetes.core.k8s_drain: {name: "{{ pod.spec.nodeName }}", pod_selectors: [app=web], delete_options: {wait_timeout: 180}}
    - kubernetes.core.k8s_info: {kind: Pod, namespace: "{{ space }}"}
      register: moved
      failed_when: pod.spec.nodeName in moved.resources | map(attribute="spec.nodeName", default="")
    always:
    - kubernetes.core.k8s_drain: {name: "{{ pod.spec.nodeName }}", state: uncordon}
