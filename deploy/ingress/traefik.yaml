# The objects of `ingress: traefik`; see docs/ingress.md. After a change, raise MODIFIED in src/host/cluster/addons/ingress.rs.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: traefik
  namespace: kube-system
  annotations: {trireme.io/only-named-secrets: "true"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "trireme:traefik"}
rules:
- apiGroups: [""]
  resources: [configmaps, namespaces, nodes, secrets, services]
  verbs: [get, list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingressclasses, ingresses]
  verbs: [get, list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses/status]
  verbs: [update]
- apiGroups: [gateway.networking.k8s.io, traefik.io]
  resources: ["*"]
  verbs: [get, list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: ["*/status"]
  verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: "trireme:traefik"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "trireme:traefik"}
subjects:
- {kind: ServiceAccount, name: traefik, namespace: kube-system}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: traefik
  annotations: {ingressclass.kubernetes.io/is-default-class: "true"}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
# Traefik's install configuration. The operator's ConfigMap `traefik` overrides it.
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik-defaults, namespace: kube-system}
data:
  TRAEFIK_GLOBAL_CHECKNEWVERSION: "false"
  TRAEFIK_ENTRYPOINTS_WEB_ADDRESS: ":80"
  TRAEFIK_ENTRYPOINTS_WEB_ASDEFAULT: "true"
  TRAEFIK_ENTRYPOINTS_WEBSECURE_ADDRESS: ":443"
  TRAEFIK_ENTRYPOINTS_WEBSECURE_ASDEFAULT: "true"
  TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP_TLS: "true"
  # With Traefik's own limits, any client can fill its memory with headers over HTTP/2.
  TRAEFIK_ENTRYPOINTS_WEB_HTTP_MAXHEADERBYTES: "65536"
  TRAEFIK_ENTRYPOINTS_WEB_HTTP2_MAXCONCURRENTSTREAMS: "100"
  TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP_MAXHEADERBYTES: "65536"
  TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP2_MAXCONCURRENTSTREAMS: "100"
  TRAEFIK_PING: "true"
  TRAEFIK_PROVIDERS_KUBERNETESINGRESS_INGRESSENDPOINT_PUBLISHEDSERVICE: kube-system/traefik
  TRAEFIK_PROVIDERS_KUBERNETESGATEWAY_STATUSADDRESS_SERVICE_NAME: traefik
  TRAEFIK_PROVIDERS_KUBERNETESGATEWAY_STATUSADDRESS_SERVICE_NAMESPACE: kube-system
  # Each request is a new connection to a Service's cluster IP. So kube-proxy chooses the pod, and avoids a dead node
  # long before the EndpointSlices do.
  TRAEFIK_SERVERSTRANSPORT_MAXIDLECONNSPERHOST: "-1"
  TRAEFIK_PROVIDERS_KUBERNETESINGRESS_NATIVELBBYDEFAULT: "true"
  TRAEFIK_PROVIDERS_KUBERNETESGATEWAY_NATIVELBBYDEFAULT: "true"
---
# The masters write the redirects to HTTPS into these. One holds only 1 MiB.
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik-redirects, namespace: kube-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik-redirects-2, namespace: kube-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik-redirects-3, namespace: kube-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik-redirects-4, namespace: kube-system}
---
# One pod on each trusted node, so that any of them can take the address, and applications see their clients' addresses.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: traefik
  namespace: kube-system
  labels: {app.kubernetes.io/name: traefik}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: traefik}
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: traefik}
    spec:
      # A node can use the token of its pod, which reads the sites' keys. A kubelet can set neither of these labels.
      # With `hardening: none`, the affinity and the tolerations are left out.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
            - matchExpressions: [{key: node-restriction.kubernetes.io/ingress, operator: In, values: ["true"]}]
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}]
      serviceAccountName: traefik
      priorityClassName: system-cluster-critical
      # Traefik would read the variables of its own Service as settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
        # A Gateway's listeners must name the ports on which Traefik listens.
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
      containers:
      - name: traefik
        image: docker.io/library/traefik:v3.7.23
        env:
        - {name: TRAEFIK_PROVIDERS_FILE_DIRECTORY, value: /redirects}
        - {name: GOMEMLIMIT, value: 400MiB}
        envFrom:
        - configMapRef: {name: traefik-defaults}
        - configMapRef: {name: traefik, optional: true}
        ports:
        - {name: web, containerPort: 80}
        - {name: websecure, containerPort: 443}
        resources:
          requests: {cpu: 50m, memory: 64Mi}
          limits: {memory: 512Mi}
        volumeMounts:
        - {name: redirects, mountPath: /redirects, readOnly: true}
        # Traefik answers the probe before it has read the routes.
        readinessProbe:
          httpGet: {path: /ping, port: 8080}
          initialDelaySeconds: 5
          periodSeconds: 2
          timeoutSeconds: 3
        lifecycle:
          preStop:
            sleep: {seconds: 5}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
      volumes:
      - name: redirects
        projected:
          sources:
          - configMap: {name: traefik-redirects}
          - configMap: {name: traefik-redirects-2}
          - configMap: {name: traefik-redirects-3}
          - configMap: {name: traefik-redirects-4}
---
apiVersion: v1
kind: Service
metadata: {name: traefik, namespace: kube-system}
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  externalTrafficPolicy: Local
  selector: {app.kubernetes.io/name: traefik}
  ports:
  - {name: web, port: 80, targetPort: web}
  - {name: websecure, port: 443, targetPort: websecure}
