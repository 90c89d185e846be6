# envtest reads this file without rendering it, so Helm's template expressions are quoted.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: pages
webhooks:
- name: default.pages.tests.trireme.local
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig:
    service: {name: pages, namespace: "{{ .Release.Namespace }}", path: /mutate-tests-trireme-local-v1-page}
  rules:
  - {apiGroups: [tests.trireme.local], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pages]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: pages
webhooks:
- name: check.pages.tests.trireme.local
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig:
    service: {name: pages, namespace: "{{ .Release.Namespace }}", path: /validate-tests-trireme-local-v1-page}
  rules:
  - {apiGroups: [tests.trireme.local], apiVersions: [v1], operations: [CREATE, UPDATE, DELETE], resources: [pages]}
