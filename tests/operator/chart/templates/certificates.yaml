# Helm hooks, as in many public charts: one Job creates the certificate before the installation, and another one sets
# the CA bundles after it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pages-certificates
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,post-install,post-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pages-certificates
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,post-install,post-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
- {apiGroups: [""], resources: [secrets], verbs: [get, create]}
- {apiGroups: [admissionregistration.k8s.io], resources: ["*"], verbs: [patch]}
- {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [patch]}
- {apiGroups: [apiregistration.k8s.io], resources: [apiservices], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: pages-certificates
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,post-install,post-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pages-certificates}
subjects: [{kind: ServiceAccount, name: pages-certificates, namespace: "{{ .Release.Namespace }}"}]
{{- range $verb, $moments := dict "create" "pre-install,pre-upgrade" "patch" "post-install,post-upgrade" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: pages-{{ $verb }}-certificates
  annotations:
    helm.sh/hook: {{ $moments }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      serviceAccountName: pages-certificates
      securityContext: {runAsNonRoot: true, runAsUser: 65534}
      containers:
      - name: certificates
        image: {{ $.Values.image }}
        args: [{{ $verb }}-certificates]
        env: [{name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
{{- end }}
